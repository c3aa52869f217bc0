//! Describes operators' requests for the history. An entry is recorded in the same batch as its change, so a repeated request
//! appears once.

use csnap_proto::message::label::RESERVED;
use csnap_proto::message::mirror::{Change, MirrorRequest};
use csnap_proto::message::operate::{Fenced, OperatorRequest, Source};
use csnap_proto::message::policy::{Actor, DEFAULT_OWNER, PolicyRequest, Scope};

use super::Operations;
use crate::core::turn::{RequestKey, Turn};
use crate::core::{ConnId, Lower};

/// The entries that a request in progress gets if it succeeds.
#[derive(Debug)]
pub(super) struct Intent {
    actor: Actor,
    action: &'static str,
    objects: Vec<String>,
}

impl Operations {
    /// `None` for a request that the history leaves out.
    pub(super) fn intent(&self, lower: &Lower, conn: ConnId, request: &OperatorRequest) -> Option<Intent> {
        let (action, objects) = describe(&lower.turn, request)?;
        Some(Intent { actor: lower.access.actor_of(conn)?, action, objects })
    }

    /// Logs the first `done` objects of a request, unless that was done. A delete of several snapshots may stop halfway.
    pub(crate) fn log_request(&mut self, turn: &mut Turn, key: RequestKey, done: usize) {
        if let Some(Intent { actor, action, objects }) = self.intents.remove(&key) {
            objects.into_iter().take(done).for_each(|object| turn.log(actor.clone(), action, object));
        }
    }
}

fn describe(turn: &Turn, request: &OperatorRequest) -> Option<(&'static str, Vec<String>)> {
    use {OperatorRequest as R, PolicyRequest as P};
    let name_of =
        |volume| turn.state().volume(volume).filter(|of| of.importer.is_none()).map(|of| of.name.to_string());
    let (action, object) = match request {
        R::SnapshotsCreate { targets, .. } | R::Policy(P::CreateFrozen { targets, .. }) => {
            return Some(("snapshot create", texts(targets)));
        }
        R::SnapshotsDelete { targets, .. } => return Some(("snapshot delete", texts(targets))),
        R::Policy(P::ScheduleSetWith { scope: Scope::Volumes(volumes), .. }) => {
            return Some(("schedule set", texts(volumes)));
        }
        // A hidden volume appears when it is published, and a writable view never.
        R::VolumeCreate { source: Source::Import | Source::ImportThin | Source::Scratch { .. }, .. } => {
            return None;
        }
        R::VolumeCreate { name, source: Source::Clone { of }, .. } => ("clone", format!("{of} {name}")),
        R::VolumeCreate { name, .. } | R::VolumePublish { name } => ("volume create", name.to_string()),
        R::VolumeDelete { name } => ("volume delete", name_of(turn.volume_id(name).ok()?)?),
        R::VolumeRename { from, to } => ("volume rename", format!("{from} {to}")),
        // A shrink first asks for the size that the volume has.
        R::VolumeResize { name, size_bytes }
            if turn.state().volume_by_name(name)?.size_bytes == *size_bytes =>
        {
            return None;
        }
        R::VolumeResize { name, size_bytes } => ("volume resize", format!("{name} --size {size_bytes}")),
        R::VolumeGrow { volume, size_bytes } => {
            ("volume resize", format!("{} --size {size_bytes}", name_of(*volume)?))
        }
        R::VolumeFlatten { volume, is_copied: true } => ("volume flatten", name_of(*volume)?),
        R::VolumeReadopt { name, .. } => ("volume readopt", name.to_string()),
        R::SnapshotCreate { target, .. } => ("snapshot create", target.to_string()),
        R::SnapshotDelete { target, .. } => ("snapshot delete", target.to_string()),
        R::SnapshotRename { target, to } => ("snapshot rename", format!("{target} {to}")),
        R::SnapshotPriority { target, priority: Some(priority) } => {
            ("snapshot priority", format!("{target} {priority}"))
        }
        // An incremental receive also blocks its volume this way, without `anew`.
        R::VolumeRollback { target, .. } | R::VolumeRestore { target, anew: true, .. } => {
            ("snapshot rollback", target.to_string())
        }
        R::VolumeReceived { target, .. } | R::VolumeReceivedAt { target, .. } => {
            ("receive", target.to_string())
        }
        R::Fence { whom: Fenced::Node(node) | Fenced::NodeWithoutVolumes(node) } => {
            ("node fence", node.to_string())
        }
        R::Fence { whom: Fenced::Session(session) } => ("session fence", session.to_string()),
        R::Mirror(MirrorRequest::Set { name, replaces: None, .. }) => ("mirror add", name.to_string()),
        R::Mirror(MirrorRequest::Set { name, mirror: None, .. }) => ("mirror remove", name.to_string()),
        R::Mirror(MirrorRequest::Change { mirror, changes }) => {
            let (action, first) = changes.iter().find_map(|&(volume, change)| match change {
                Change::Demote => Some(("mirror demote", volume)),
                Change::Promote { .. } => Some(("mirror promote", volume)),
                Change::Follow(_) => Some(("mirror reverse", volume)),
                Change::Exclude => Some(("mirror remove", volume)),
                Change::Readmit | Change::Confirm { .. } | Change::Saw(_) | Change::Discard => None,
            })?;
            let others =
                if changes.len() > 1 { format!(" and {} more", changes.len() - 1) } else { String::new() };
            (action, format!("{mirror} {}{others}", name_of(first)?))
        }
        R::PoolUpgrade(_) => ("pool upgrade", String::new()),
        R::Policy(P::ScheduleRemove { volume }) => ("schedule remove", volume.to_string()),
        R::Policy(P::Hold { target, is_held: true }) => ("snapshot hold", target.to_string()),
        R::Policy(P::Hold { target, is_held: false }) => ("snapshot release", target.to_string()),
        R::Policy(P::ScheduleSetWith { scope: Scope::Pattern(pattern), .. }) => {
            ("schedule set", pattern.clone())
        }
        R::Policy(P::PatternRemove(pattern)) => ("schedule remove", pattern.clone()),
        R::Policy(P::HoldAs { target, owner, is_held }) => {
            let action = match (&target.snapshot, is_held) {
                (Some(_), true) => "snapshot hold",
                (Some(_), false) => "snapshot release",
                (None, true) => "volume hold",
                (None, false) => "volume release",
            };
            let flag =
                if owner.as_str() == DEFAULT_OWNER { String::new() } else { format!(" --owner {owner}") };
            (action, format!("{target}{flag}"))
        }
        R::Policy(P::Trash { volume, .. }) => ("volume delete", volume.to_string()),
        R::Policy(P::DeleteKeepingSnapshots(name)) => ("volume delete", format!("{name} --keep-snapshots")),
        R::Policy(P::Label { changes, .. }) if changes.iter().all(|(key, _)| key.starts_with(RESERVED)) => {
            return None;
        }
        R::Policy(P::Label { of: (volume, None), only_if: None, .. }) => ("volume label", name_of(*volume)?),
        R::Policy(P::Label { of: (volume, Some(epoch)), .. }) => {
            ("snapshot label", turn.target(*volume, *epoch)?.to_string())
        }
        R::Policy(P::Undelete { name, .. }) => ("volume undelete", name.to_string()),
        R::Policy(P::Purge(volume)) => {
            ("trash empty", turn.state().policies().trash().get(volume)?.name.to_string())
        }
        R::Policy(P::TrashPeriod(Some(period_ms))) => ("trash keep", format!("{}s", period_ms / 1000)),
        R::Policy(P::Limit { volume, iops, bytes_per_second }) => {
            let flag = |name, value: &Option<u64>| {
                value.map(|value| format!(" --{name} {value}")).unwrap_or_default()
            };
            ("volume limit", format!("{volume}{}{}", flag("iops", iops), flag("bandwidth", bytes_per_second)))
        }
        _ => return None,
    };
    Some((action, vec![object]))
}

fn texts(items: &[impl ToString]) -> Vec<String> {
    items.iter().map(ToString::to_string).collect()
}
