//! This host's part in adding and removing a further pool.

use std::fs::Permissions;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use csnap_admin::{PoolName, fail};
use csnap_storage::pool::is_directory;

use super::leave;
use super::state::Daemon;
use crate::core::record::{Pool, Record};
use crate::core::service::{Service, daemon_of, split_daemon};
use crate::machine::applied::Applied;
use crate::machine::files::{self, Addresses, DAEMONS, PUBLIC, SERVER_PORT, STORE_PORT, Template, port_in};
use crate::machine::{address, replica_dir, shared_pool};

/// Refuses a new pool that this host could not use.
pub(super) async fn check(
    host: &Daemon,
    name: PoolName,
    pool: Pool,
    has_replica: bool,
) -> anyhow::Result<()> {
    ensure!(!files::is_customised(&host.layout), "its agent.toml has other ports than the standard ones");
    let own = host.record()?.host(&host.node)?;
    for port in [SERVER_PORT].into_iter().chain(has_replica.then_some(STORE_PORT)) {
        let at = address::resolve(&own, port_in(pool.slot, port)).await?;
        TcpListener::bind(at).with_context(|| format!("cannot listen on {at}"))?;
    }
    if has_replica {
        let (service, daemon) = (Service::Store(name), daemon_of("store", name));
        let dir = host.manager.dir_of(service, pool.replica_dir.as_deref());
        if replica_dir::entries(&dir).next().is_some() {
            fail!(Exists, "{} is not empty; remove everything in it, hidden files too", dir.display());
        }
        replica_dir::check_prepared(&files::config(&host.layout, &daemon), &dir)?;
        replica_dir::check_has_room(&dir, 0)?;
    }
    // A shared pool is checked once before it is created.
    if pool.id.is_empty() {
        return Ok(());
    }
    let (account, path) = (host.manager.account()?, PathBuf::from(pool.location));
    // A mount that hangs must not stop the daemon.
    tokio::task::spawn_blocking(move || {
        let runtime = csnap_transport::runtime::new()?;
        let is_unused = runtime.block_on(Box::pin(shared_pool::check(&path, &pool.id)))?;
        account
            .filter(|_| is_directory(&path))
            .map_or(Ok(()), |(uid, gid)| shared_pool::give(&path, is_unused, uid, gid))
    })
    .await?
}

/// Commands of every user look for the pools there.
pub(super) fn create_directory(host: &Daemon, name: PoolName) -> anyhow::Result<()> {
    let dir = host.layout.of_pool(name).config;
    if !dir.exists() {
        std::fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        dir.ancestors()
            .take(2)
            .try_for_each(|dir| std::fs::set_permissions(dir, Permissions::from_mode(0o755)))?;
    }
    Ok(())
}

/// Configures the pool's agent, unless it has its file. It gets the fence agents of the first pool.
pub(super) async fn set_up_agent(
    host: &Daemon,
    record: &Record,
    name: PoolName,
    applied: &mut Applied,
) -> anyhow::Result<()> {
    let (layout, pool, daemon) = (&host.layout, record.live_pool(name)?, daemon_of("agent", name));
    let (file, group) = (files::config(layout, &daemon), host.manager.account()?.map(|(_, gid)| gid));
    if file.exists() {
        return Ok(());
    }
    applied.restarts.extend([daemon.clone(), daemon_of("devices", name)]);
    applied.write(layout)?;
    files::write(&layout.of_pool(name).lockspace_file(), &format!("{}\n", pool.lockspace()), PUBLIC, None)?;
    shared_pool::remember(&layout.of_pool(name), &pool.id)?;
    if pool.needs_fencing() {
        host.manager.wait_for_mount(&daemon, Path::new(&pool.location)).await?;
    }
    let template =
        Template { layout, addresses: &Addresses::of(record, &host.node, name)?, settings: &record.settings };
    let mut fence = files::keys(layout, "agent");
    fence.retain(|key, _| key == "fence" && pool.needs_fencing());
    let text = template.agent(&pool.location, group.is_some()) + &toml::to_string(&fence)?;
    files::write(&file, &text, DAEMONS, group).map(drop)
}

/// When the first pool begins again, the agent and the exporter must know nothing of the former one. The guests' bindings stay, so that
/// none goes on with a new volume of the same name.
pub(super) async fn forget_lost_first(
    host: &Daemon,
    record: &Record,
    applied: &mut Applied,
) -> anyhow::Result<()> {
    let had_no_replica = applied.addresses.as_ref().is_some_and(|before| before.replicas.is_empty());
    if had_no_replica && !record.keepers(Service::STORE).is_empty() {
        applied.restarts.insert("agent".to_owned());
        applied.write(&host.layout)?;
        host.manager.kill_node(PoolName::FIRST).await?;
        let saved = host.layout.state.join("agent/agent.state");
        files::set_aside(&saved, &format!("before-{}", crate::ca::seconds()))?;
    }
    Ok(())
}

pub(super) async fn forget(host: &Daemon, name: PoolName, applied: &mut Applied) -> anyhow::Result<()> {
    if host.layout.of_pool(name).config.exists() {
        leave::check_has_no_clients(&host.layout.of_pool(name).run).await?;
        host.manager.forget_pool(name).await?;
    }
    applied.pools.remove(&name);
    applied.outdated.remove(&name);
    applied.obsolete.remove(&Service::Store(name));
    applied.restarts.retain(|daemon| split_daemon(daemon).1 != name);
    Ok(())
}
