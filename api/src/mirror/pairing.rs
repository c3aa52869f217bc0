//! Pairs two sites, and changes a mirror's settings.

use std::time::Duration;

use anyhow::Context;
use csnap_admin::text;
use csnap_mirror::shell::wire::Hello;
use csnap_mirror::shell::{Broken, Link, Token, new_key, public_hash};
use csnap_proto::message::mirror::{
    Change, End, Invitation, LIST_MAX, Mirror, MirrorRequest, NAME_BYTES_MAX, Settings,
};
use csnap_proto::message::policy::is_pattern;
use csnap_proto::{Name, WallMillis};
use csnap_transport::os::draw;
use tokio::time::{Instant, sleep};

use super::site;
use crate::cluster::Cluster;
use crate::error::{Result, fail};
use crate::session::Session;

const DEFAULTS: Settings = Settings { every_ms: 300_000, keep: [12, 7, 0, 0], bytes_per_second: 0 };

const TOKEN_LASTS_MS: u64 = 86_400_000;

/// The port of the first pool. That of a further pool is as far above its server's.
const PORT: u16 = 7005;
const SERVER_PORT: u16 = 7001;

/// A site begins to listen a few seconds after it has made its first token.
const LISTENS_WITHIN: Duration = Duration::from_secs(10);

/// The settings of [`Cluster::mirror_token`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct TokenOptions {
    /// The TCP port on which this site listens. The default is 7005, or 7015 and so on for a further pool.
    pub port: Option<u16>,
    /// Where the other site finds this one, as `HOST` or `HOST:PORT`. The default is the addresses of this cluster's hosts.
    pub addresses: Vec<String>,
}

/// The settings for a site's copies. One that is `None` stays as it is.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct MirrorOptions {
    /// How often they are updated. The default is 5 minutes.
    pub every: Option<Duration>,
    /// The counts of a [`Retention`](crate::Retention). The defaults are the last 12 runs, and the first of each of 7 days.
    pub keep: [Option<u32>; 4],
    /// On the wire; 0 is no limit.
    pub bytes_per_second: Option<u64>,
}

impl MirrorOptions {
    fn over(&self, old: Settings) -> anyhow::Result<Settings> {
        let settings = Settings {
            every_ms: self
                .every
                .map_or(old.every_ms, |every| u64::try_from(every.as_millis()).unwrap_or(u64::MAX)),
            keep: std::array::from_fn(|nth| self.keep[nth].unwrap_or(old.keep[nth])),
            bytes_per_second: self.bytes_per_second.unwrap_or(old.bytes_per_second),
        };
        if !settings.is_valid() {
            let least = text::size(Settings::BYTES_PER_SECOND_MIN);
            fail!(
                Invalid,
                "a mirror needs an interval from 1s to 366d, 1 to 10000 runs to keep, and a rate of at least {least}"
            );
        }
        Ok(settings)
    }
}

impl Cluster {
    /// Offers volumes to a second site, and returns the token for [`Self::add_mirror`] there. `patterns` are names of volumes, or
    /// patterns with `*` and `?`. The token works once, within a day.
    ///
    /// For a mirror that exists, this makes a new token, and replaces the patterns and options that it is given.
    pub async fn mirror_token(
        &self,
        name: &Name,
        patterns: &[String],
        options: &TokenOptions,
    ) -> Result<String> {
        let mut session = self.session().await?;
        let token = Box::pin(self.invite(&mut session, name, patterns, options)).await;
        session.finish(token).await
    }

    /// Begins to copy the volumes that another site has offered with `token`. For a mirror that exists, it takes the token's addresses.
    pub async fn add_mirror(&self, name: &Name, token: &str, options: &MirrorOptions) -> Result<()> {
        let mut session = self.session().await?;
        let added = Box::pin(pair(&mut session, name, token, options)).await;
        session.finish(added).await
    }

    /// Changes the settings for this site's copies. If `patterns` is not empty, it replaces those by which this site's volumes join.
    pub async fn set_mirror(&self, name: &Name, patterns: &[String], options: &MirrorOptions) -> Result<()> {
        let mut session = self.session().await?;
        let set = async {
            check_patterns(patterns)?;
            let settings = options.over(site::mirror(&mut session, name).await?.settings)?;
            let change = |mirror: &mut Mirror| {
                (mirror.settings, mirror.orders) = (settings, mirror.orders.wrapping_add(1));
                if !patterns.is_empty() {
                    mirror.patterns = patterns.to_vec();
                }
            };
            site::edit(&mut session, name, change).await?;
            let named = site::volumes(&mut session, name, false)
                .await?
                .0
                .into_iter()
                .filter(|it| patterns.contains(&it.row.name.to_string()));
            site::change(&mut session, name, named.map(|it| (it.row.volume, Change::Readmit)).collect()).await
        };
        let set = set.await;
        session.finish(set).await
    }

    async fn invite(
        &self,
        session: &mut Session,
        name: &Name,
        patterns: &[String],
        options: &TokenOptions,
    ) -> anyhow::Result<String> {
        check_patterns(patterns)?;
        let (old, secret) = (existing(session, name).await?, draw());
        let (port, addresses) = match old.as_ref().map(|it| &it.end) {
            Some(End::Dials { .. }) => {
                fail!(Exists, "the mirror {name} was added here; make its token at the other site")
            }
            Some(End::Listens { port, addresses, .. }) => (*port, addresses.clone()),
            None if patterns.is_empty() => {
                fail!(Invalid, "name the volumes to mirror, as in csnap mirror token {name} 'vm-*'")
            }
            None => (default_port(session).await?, Vec::new()),
        };
        let port = options.port.unwrap_or(port);
        let given = Vec::from_iter(options.addresses.iter().map(|host| site::with_port(host.trim(), port)));
        let is_address = |text: &&String| {
            text.rsplit_once(':').is_some_and(|(host, port)| {
                !host.is_empty() && host.len() < 256 && port.parse::<u16>().is_ok()
            })
        };
        if port == 0 || given.len() > LIST_MAX || given.iter().filter(is_address).count() < given.len() {
            fail!(
                Invalid,
                "give a port from 1 to 65535, and at most {LIST_MAX} addresses of the form HOST or HOST:PORT"
            );
        }
        let expires = WallMillis(site::now().0 + TOKEN_LASTS_MS);
        let invitation = Some(Invitation { secret: blake3::hash(&secret).into(), expires, is_used: false });
        let end =
            End::Listens { port, addresses: if given.is_empty() { addresses } else { given }, invitation };
        if old.is_none() {
            site::create(session, name, Mirror { picks_up_from: Some(WallMillis(0)), ..new(end.clone())? })
                .await?;
        }
        let change = |mirror: &mut Mirror| {
            mirror.end = end.clone();
            if !patterns.is_empty() {
                mirror.patterns = patterns.to_vec();
            }
        };
        let key = public_hash(&site::edit(session, name, change).await?.key)?;
        site::order(session, MirrorRequest::PickUp(name.clone())).await?;
        if site::volumes(session, name, false).await?.0.is_empty() {
            self.events.notice("no volume matches yet, or each that does is in another mirror");
        }
        let (pool, addresses) =
            (session.pool_toml().await?.id, site::addresses(session, self.dir(), &end).await?);
        Ok(Token { pool, addresses, key, secret }.encode())
    }
}

fn new(end: End) -> anyhow::Result<Mirror> {
    Ok(Mirror {
        version: 0,
        orders: 0,
        patterns: Vec::new(),
        picks_up_from: None,
        settings: DEFAULTS,
        key: new_key()?,
        peer_key: None,
        end,
        is_ending: false,
        trouble: None,
        peer_every_ms: DEFAULTS.every_ms,
        peer_trouble: None,
    })
}

/// The mirror of this name, unless it is being removed.
async fn existing(session: &mut Session, name: &Name) -> anyhow::Result<Option<Mirror>> {
    if name.as_str().len() > NAME_BYTES_MAX {
        fail!(Invalid, "the name of a mirror has at most {NAME_BYTES_MAX} characters");
    }
    match site::find(session, name).await? {
        Some(mirror) if mirror.is_ending => {
            fail!(Busy, "the mirror {name} is being removed; run csnap mirror remove {name} again")
        }
        found => Ok(found),
    }
}

async fn default_port(session: &Session) -> anyhow::Result<u16> {
    let server = site::server_address(session).await?.map(|address| address.port());
    Ok(server
        .filter(|port| (SERVER_PORT..8000).contains(port))
        .map_or(PORT, |port| port + (PORT - SERVER_PORT)))
}

fn check_patterns(patterns: &[String]) -> anyhow::Result<()> {
    if let Some(text) = patterns.iter().find(|text| !is_pattern(text) && Name::new(*text).is_err()) {
        fail!(Invalid, "{text:?} is neither the name of a volume, nor a pattern such as 'vm-*'");
    } else if patterns.len() > LIST_MAX {
        fail!(Invalid, "a mirror has at most {LIST_MAX} names and patterns");
    }
    Ok(())
}

async fn pair(
    session: &mut Session,
    name: &Name,
    token: &str,
    options: &MirrorOptions,
) -> anyhow::Result<()> {
    let Some(Token { pool, addresses, key, secret }) = Token::decode(token) else {
        fail!(
            Invalid,
            "the token is incomplete or damaged; copy all that csnap mirror token printed, from {} on",
            Token::PREFIX
        );
    };
    let old = existing(session, name).await?;
    let mut mirrors = site::mirrors(session).await?.into_iter();
    if pool == session.pool_toml().await?.id {
        fail!(
            Invalid,
            "this pool has made the token, or is a copy of the one that has; run the command at the second site"
        );
    } else if old.as_ref().is_some_and(|old| old.peer_key != Some(key)) {
        fail!(
            Exists,
            "the mirror {name} exists, and the token is of another; choose another name, or run csnap mirror remove {name}"
        );
    } else if let Some((other, _)) = mirrors.find(|(other, it)| other != name && it.peer_key == Some(key)) {
        fail!(Exists, "this pool has that mirror already, as {other}");
    }
    let end = End::Dials { addresses: addresses.clone() };
    let mirror = old.clone().map_or_else(|| new(end.clone()), Ok)?;
    let (settings, began) = (options.over(mirror.settings)?, Instant::now());
    let patterns = loop {
        match Link::dial(&addresses, &mirror.key, key, &Hello::Pair { secret, settings }).await {
            Err(error) if error.is::<Broken>() && began.elapsed() < LISTENS_WITHIN => {
                sleep(LISTENS_WITHIN / 40).await
            }
            Err(error) if error.is::<Broken>() => {
                fail!(
                    Unavailable,
                    "cannot reach the other site at {}; check its firewall, or make the token with --address",
                    error.root_cause()
                )
            }
            paired => break paired.context("cannot pair the sites")?.1,
        }
    };
    check_patterns(&patterns)?;
    let paired =
        Mirror { patterns, settings, end, peer_key: Some(key), peer_every_ms: settings.every_ms, ..mirror };
    match old {
        None => site::create(session, name, paired).await,
        Some(_) => site::edit(session, name, |it| (it.end, it.settings) = (paired.end.clone(), settings))
            .await
            .map(drop),
    }
}
