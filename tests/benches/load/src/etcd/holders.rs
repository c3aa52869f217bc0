//! Watches the key that stands for the server's lock in etcd.

use std::net::SocketAddr;

use anyhow::Context;
use etcd_client::{Client as EtcdClient, EventType};
use tokio::task::JoinSet;

use super::{Etcd, members};
use crate::{Holders, Seen, now_us, say};

/// As csnap's server lock has it, in whose place the key is.
const MODE: &str = "Pw";

impl Holders for Etcd {
    /// At every member, since one of them may be lost meanwhile: what happens is told as often, by the first at once.
    async fn watch(addresses: &[SocketAddr], resource: &str) -> anyhow::Result<()> {
        let (all, _) = members(addresses).await?;
        let mut watching = JoinSet::new();
        for mut client in all {
            let mut changes = client.watch(resource, None).await?;
            let begun = changes.message().await?.context("no watch")?;
            anyhow::ensure!(begun.created(), "watch: {}", begun.cancel_reason());
            watching.spawn(async move { tell(client, changes).await });
        }
        say(&Seen::Ready)?;
        while let Some(ended) = watching.join_next().await {
            ended??;
        }
        anyhow::bail!("every member is lost")
    }
}

/// Until the member is lost. The client is kept for as long as its watch.
async fn tell(_client: EtcdClient, mut changes: etcd_client::WatchStream) -> anyhow::Result<()> {
    while let Ok(Some(change)) = changes.message().await {
        for event in change.events() {
            let at_us = now_us();
            let kv = event.kv().context("an event of no key")?;
            let (session, term) = (format!("{:x}", kv.lease()), u64::try_from(kv.create_revision())?);
            if event.event_type() == EventType::Put {
                say(&Seen::Held { at_us, session, mode: MODE.into(), term })?;
            }
        }
    }
    Ok(())
}
