//! Finds the stores of a replicated pool, and asks them how they are.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use csnap_control::store::{
    Condition, MemberView, OF_ANOTHER_POOL, Order, Response, Role, StoreConfig, Tiebreak, Upkeep, View,
    Vitals,
};
use csnap_proto::Name;
use csnap_storage::pool::Location;
use csnap_storage::replicated::protocol::{OF_SEVERAL_POOLS, Party, REPLICAS_MAX, most_named};
use csnap_storage::replicated::wire::{self, FRAME_BYTES_MAX, Reader, Writer};
use csnap_storage::replicated::{self, Address};
use csnap_transport::{Tls, TlsConfig, Unreached};
use futures_util::future::join_all;
use serde::Deserialize;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::hosts::Hosts;
use super::lockds;
use crate::error::{fail, one_line};

/// A store that takes longer to say how it is counts as away.
const SHOW_WITHIN: Duration = Duration::from_secs(1);

/// Long enough for a lost SYN to be sent again.
const CONNECT_WITHIN: Duration = Duration::from_secs(2);

/// The kernel accepts connections for a store that is frozen.
const GREETING_WITHIN: Duration = Duration::from_secs(10);

/// Removed stores may still run, and name other members.
const STORES_MAX: usize = 4 * REPLICAS_MAX;

/// The keys of `agent.toml` and `store.toml` that say how to reach the stores.
#[derive(Deserialize)]
struct Clues {
    pool: Option<PathBuf>,
    tls: Option<TlsConfig>,
}

/// Each file of this name that belongs to `dir`, with its text.
pub fn files_under(dir: &Path, name: &'static str) -> impl Iterator<Item = (PathBuf, String)> {
    let files = lockds::config_dirs(dir).unwrap_or_default().into_iter().map(move |dir| dir.join(name));
    files.filter_map(|file| lockds::read(&file).map(|text| (file, text)))
}

fn clues_under(dir: &Path) -> impl Iterator<Item = Clues> {
    files_under(dir, "agent.toml")
        .chain(files_under(dir, "store.toml"))
        .filter_map(|(_, text)| toml::from_str(&text).ok())
}

/// Makes this process show stores the operator's certificate, or else that of a node under `dir`. Only the first call counts.
pub fn use_certificate_under(dir: &Path, warn: fn(&str)) {
    let dir = dir.to_owned();
    replicated::use_tls(move || {
        let own = lockds::own_certificate(&dir).inspect_err(|error| warn(&one_line(error)));
        own.ok().flatten().or_else(|| clues_under(&dir).find_map(|clues| Tls::load(&clues.tls?).ok()))
    });
}

/// The addresses of some of a pool's stores.
#[derive(Clone, Debug)]
pub struct Stores(pub BTreeSet<SocketAddr>);

impl Stores {
    /// `None` for a pool of another kind.
    pub fn of_pool(pool: &Path) -> Option<Self> {
        Some(Self(Address::of(pool)?.ok()?.resolve().ok()?.into_iter().collect()))
    }

    /// Those that the configuration files under `dir` name, if any.
    pub fn under(dir: &Path) -> Option<Self> {
        let config = |(file, text): (PathBuf, String)| {
            StoreConfig::parse(&Hosts::default().resolve_in(&text, &file).ok()?, &file).ok()
        };
        let own = files_under(dir, "store.toml")
            .filter_map(config)
            .flat_map(|config| config.replicas.into_values());
        let pools: BTreeSet<PathBuf> = clues_under(dir).filter_map(|clues| clues.pool).collect();
        let all: BTreeSet<_> = own
            .chain(pools.iter().filter_map(|pool| Self::of_pool(pool)).flat_map(|stores| stores.0))
            .collect();
        (!all.is_empty()).then_some(Self(all))
    }

    /// Those of `pool`, or else those under `dir`.
    pub fn find(dir: &Path, pool: Option<&Path>) -> anyhow::Result<Self> {
        match pool.map(Location::of) {
            None => match Self::under(dir) {
                Some(stores) => Ok(stores),
                None => fail!(
                    NotFound,
                    "no replicated pool found under {}; pass --dir, or --pool replicated://HOST:PORT",
                    dir.display()
                ),
            },
            Some(Ok(Location::Replicated(address))) => {
                Ok(Self(address.resolve().map_err(anyhow::Error::msg)?.into_iter().collect()))
            }
            Some(_) => fail!(Invalid, "--pool must be replicated://HOST:PORT,…"),
        }
    }

    pub async fn all_answer(&self) -> bool {
        join_all(self.0.iter().copied().map(show)).await.iter().all(Result::is_ok)
    }

    pub async fn all_listen(&self) -> bool {
        let connect = |address| timeout(CONNECT_WITHIN, TcpStream::connect(address));
        join_all(self.0.iter().map(connect)).await.iter().all(|connected| matches!(connected, Ok(Ok(_))))
    }

    /// Asks the listed stores, and then every member that a store of their pool names.
    async fn ask_all(
        &self,
    ) -> Result<BTreeMap<SocketAddr, Result<(View, Condition), Unreached>>, &'static str> {
        let (mut answers, mut next, mut own_pool) = (BTreeMap::new(), self.0.clone(), None);
        while !next.is_empty() && answers.len() < STORES_MAX {
            let found = join_all(next.iter().copied().map(look_at)).await;
            let pools: Vec<u64> = found.iter().flatten().filter_map(|(.., pool)| *pool).collect();
            if own_pool.is_none() && !pools.is_empty() {
                own_pool = Some(most_named(&pools, pools.len()).ok_or(OF_SEVERAL_POOLS)?);
            }
            let if_own = |(view, condition, pool): (_, _, Option<u64>)| match pool {
                Some(_) if pool != own_pool => Err(Unreached::Refused(OF_ANOTHER_POOL.to_owned())),
                _ => Ok((view, condition)),
            };
            answers.extend(next.into_iter().zip(found.into_iter().map(|answer| answer.and_then(if_own))));
            let members = answers.values().flatten().flat_map(|(view, _): &(View, _)| &view.members);
            next = members
                .map(|member| member.address)
                .filter(|address| !answers.contains_key(address))
                .collect();
        }
        Ok(answers)
    }

    pub async fn survey(&self) -> Survey {
        let answers = match self.ask_all().await {
            Ok(answers) => answers,
            Err(why) => return Survey(Err(why.to_owned()), BTreeMap::new(), None, BTreeMap::new()),
        };
        let contacts = answers.iter().map(|(address, answer)| (*address, Contact::of(answer))).collect();
        let views = || answers.values().flatten().map(|(view, _)| view);
        let leads = |view: &&View| view.leader.as_ref() == Some(&view.seen_by);
        let agreed = |view: &View| {
            Some(view.members.iter().find(|member| member.node == view.seen_by)?.replica.as_ref()?.agreed)
        };
        let best = views()
            .filter(leads)
            .max_by_key(|view| view.term)
            .or_else(|| views().max_by_key(|view| (view.term, agreed(view))));
        let Some(mut view) = best.cloned() else {
            let errors =
                answers.iter().filter_map(|(address, answer)| Some((address, answer.as_ref().err()?)));
            let worst = errors.min_by_key(|(_, error)| matches!(error, Unreached::Away(_)));
            return Survey(
                Err(worst
                    .map(|(address, why)| format!("no store answers: {address}: {why}"))
                    .unwrap_or_default()),
                contacts,
                None,
                BTreeMap::new(),
            );
        };
        for member in &mut view.members {
            let has_failed = member.replica.as_ref().is_some_and(|replica| replica.failure.is_some());
            let own = answers.get(&member.address).and_then(|answer| answer.as_ref().ok());
            member.role = match own.filter(|(own, _)| own.seen_by == member.node) {
                None | Some((_, Condition::Excluded(_))) => Role::Away,
                Some((_, Condition::Incomplete(_))) => Role::Resyncing,
                // It is empty, and waits for a leader to copy from.
                Some((own, _)) if own.term == 0 && !has_failed => Role::Resyncing,
                Some(_) => member.role,
            };
        }
        view.leader = view.leader.filter(|leader| *leader == view.seen_by);
        view.members
            .iter_mut()
            .filter(|member| member.role == Role::Leader && view.leader.is_none())
            .for_each(|member| member.role = Role::Follower);
        let followed = views().filter(|other| other.term == view.term).find_map(|other| other.leader.clone());
        count_data_in_resyncs(&mut view).await;
        let running = view.members.iter().filter(|member| member.role != Role::Away);
        let upkeep = join_all(running.map(upkeep_of)).await.into_iter().flatten().collect();
        Survey(Ok(view), contacts, followed, upkeep)
    }
}

/// A store measures a full copy in the lengths of files, holes included. This compares its data with the leader's instead.
async fn count_data_in_resyncs(view: &mut View) {
    let Some(leader) =
        view.members.iter().find(|member| member.role == Role::Leader).map(|leader| leader.address)
    else {
        return;
    };
    for member in view.members.iter_mut().filter(|member| member.role == Role::Resyncing) {
        if let Some(resync) = member.replica.as_mut().and_then(|replica| replica.resync.as_mut())
            && resync.is_full
            && let (Some(done), Some(total)) = tokio::join!(data_bytes(member.address), data_bytes(leader))
        {
            (resync.done_bytes, resync.total_bytes) = (done.min(resync.done_bytes).min(total), total);
        }
    }
}

/// `None` for a store that does not answer.
async fn upkeep_of(member: &MemberView) -> Option<(Name, (Upkeep, Vitals))> {
    let ask = async {
        let mut line = Line::to(member.address).await.ok()?;
        let Ok(Response::Upkeep(upkeep)) = line.ask(&Order::Upkeep).await else { return None };
        let Ok(Response::Vitals(vitals)) = line.ask(&Order::Vitals).await else { return None };
        Some((member.node.clone(), (upkeep, vitals)))
    };
    timeout(SHOW_WITHIN, ask).await.ok()?
}

async fn data_bytes(address: SocketAddr) -> Option<u64> {
    let ask = async {
        let mut line = Line::to(address).await.ok()?;
        if let Ok(Response::DataBytes(bytes)) = line.ask(&Order::DataBytes).await {
            Some(bytes)
        } else {
            None
        }
    };
    timeout(SHOW_WITHIN, ask).await.ok()?
}

pub async fn show(address: SocketAddr) -> Result<View, Unreached> {
    look_at(address).await.map(|(view, ..)| view)
}

/// With the store's pool, if it knows and says it.
pub(super) async fn look_at(address: SocketAddr) -> Result<(View, Condition, Option<u64>), Unreached> {
    let ask = async {
        let mut line = Line::to(address).await?;
        let view = line.ask(&Order::Show).await?;
        Ok((view, line.ask(&Order::Condition).await?))
    };
    match timeout(SHOW_WITHIN, ask).await {
        Ok(Ok((Response::View(view), Response::Condition(condition, pool)))) => Ok((view, condition, pool)),
        Ok(Err(why)) => Err(why),
        _ => Err(Unreached::Away("it does not answer".to_owned())),
    }
}

/// What came of asking one store.
#[derive(Debug)]
pub(super) enum Contact {
    Answers(Condition),
    Refuses(String),
    /// It is frozen, or its host is gone.
    Silent,
    /// Nothing listens.
    Down,
}

impl Contact {
    fn of(answer: &Result<(View, Condition), Unreached>) -> Self {
        match answer {
            Ok((_, condition)) => Self::Answers(condition.clone()),
            Err(Unreached::Refused(why)) => Self::Refuses(why.clone()),
            Err(Unreached::Away(why))
                if *why == std::io::Error::from(rustix::io::Errno::CONNREFUSED).to_string() =>
            {
                Self::Down
            }
            Err(Unreached::Away(_)) => Self::Silent,
        }
    }
}

/// A connection to one store.
pub struct Line(Reader, Writer);

impl Line {
    pub async fn to(address: SocketAddr) -> Result<Self, Unreached> {
        timeout(GREETING_WITHIN, wire::connect(address, replicated::tls(), Party::Operator))
            .await
            .map_err(|_| Unreached::Away(format!("the store at {address} does not answer")))?
            .map(|(reader, writer)| Self(reader, writer))
    }

    pub async fn ask(&mut self, order: &Order) -> Result<Response, Unreached> {
        self.1.send(order).await?;
        Ok(self.0.next(FRAME_BYTES_MAX).await?.0)
    }
}

/// The leader's view, or else the best there is; or why there is none. With what came of asking each store, and the leader that
/// any of them follows.
#[derive(Debug)]
pub struct Survey(
    pub Result<View, String>,
    pub(super) BTreeMap<SocketAddr, Contact>,
    pub(super) Option<Name>,
    BTreeMap<Name, (Upkeep, Vitals)>,
);

impl Survey {
    pub fn members(&self) -> &[MemberView] {
        self.0.as_ref().map_or(&[], |view| &view.members)
    }

    pub fn member(&self, node: &Name) -> Option<&MemberView> {
        self.members().iter().find(|member| member.node == *node)
    }

    pub fn upkeep(&self, member: &MemberView) -> Option<&Upkeep> {
        Some(&self.3.get(&member.node)?.0)
    }

    pub fn vitals(&self, member: &MemberView) -> Option<Vitals> {
        Some(self.3.get(&member.node)?.1)
    }

    /// The recent mean time of a write to the replica's journal. `None` for an idle disk.
    pub fn disk_micros(&self, member: &MemberView) -> Option<u64> {
        self.vitals(member)?.disk.mean_micros()
    }

    pub(super) fn tiebreak(&self, member: &MemberView) -> Tiebreak {
        self.vitals(member).map_or(Tiebreak::Off, |vitals| vitals.tiebreak)
    }

    /// Whether the group relies on a witness.
    pub fn has_witness(&self) -> bool {
        self.members().iter().any(|member| self.tiebreak(member) != Tiebreak::Off)
    }

    /// Whether either of two replicas could go on without the other.
    pub fn has_failover(&self) -> bool {
        self.leader().is_some_and(|leader| self.tiebreak(leader) == Tiebreak::Ready)
    }

    /// Whether that is not so, although there is a witness and every replica is well.
    pub fn lacks_failover(&self) -> bool {
        self.leader().is_some_and(|leader| self.tiebreak(leader) == Tiebreak::NotReady)
            && self.members().len() > 1
            && self.members().iter().all(|member| matches!(member.role, Role::Leader | Role::Follower))
    }

    pub fn leader(&self) -> Option<&MemberView> {
        self.members().iter().find(|member| member.role == Role::Leader)
    }
}

/// Whether other files have filled a replica's disk. The pool goes on only while the other replicas make a quorum.
pub fn is_overfilled(member: &MemberView) -> bool {
    member.replica.as_ref().is_some_and(|replica| replica.free_bytes == 0)
}

/// One line, for `csnap status`.
pub fn summary(survey: &Survey) -> String {
    if let Some(why) = survey.outage() {
        return format!("{why}; guests wait");
    }
    let state = |member: &MemberView| {
        let lag = (member.role != Role::Leader && member.lag_entries > 0)
            .then(|| format!(" ({} behind)", member.lag_entries));
        format!("{} {}{}", member.node, member.role, lag.unwrap_or_default())
    };
    survey.members().iter().map(state).collect::<Vec<_>>().join(", ")
}
