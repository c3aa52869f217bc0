//! Manage, read and write the volumes and snapshots of a csnap cluster. The `csnap` command is built on this crate.
//!
//! ```no_run
//! use csnap::{Cluster, VolumeOptions};
//!
//! # async fn run() -> csnap::Result<()> {
//! let cluster = Cluster::local();
//! cluster.create_volume(&"base".parse()?, 1 << 30, &VolumeOptions::new()).await?;
//!
//! let disk = cluster.open(&"base".parse()?).await?;
//! disk.write(0, &b"hello"[..]).await?;
//! disk.close().await?;
//!
//! cluster.create_snapshots(&["base@golden".parse()?]).await?;
//! cluster.clone_snapshot(&"base@golden".parse()?, &"vm1".parse()?).await?;
//! # Ok(()) }
//! ```
//!
//! Everything starts at [`Cluster`]. A [`Name`] names a volume or a node, and a [`Target`] is `VOL` or `VOL@SNAP`.
//!
//! # Requirements
//!
//! The program runs on a node of the cluster, as root or as the agent's user, in a tokio runtime with I/O and time enabled. It reads
//! and writes the pool directly. An open thin volume takes up to two file descriptors for each of its snapshots, so raise
//! `RLIMIT_NOFILE` if volumes have hundreds.
//!
//! A process has one certificate for replicated pools, which the first [`Cluster`] finds. If its node is fenced, the process must be restarted.
//!
//! # Failover, progress and cancellation
//!
//! Methods wait through a failover, and a change is made once even if it has to be sent again. After 60 s without a server, a request
//! fails with [`Code::Unavailable`]. Attaching, reading, writing and releasing a volume wait without a limit, as a guest does.
//!
//! The crate prints nothing: [`Cluster::on_event`] receives progress and warnings.
//!
//! To cancel an operation, drop its future. The effect is that of a crash: a single request may or may not be done, and each long
//! operation says what it leaves behind. All futures are `Send`.

// The proof that a mirror's task is `Send` goes through all of its nested futures.
#![recursion_limit = "256"]

mod backup;
mod base;
mod cluster;
mod copy;
mod create;
mod delete;
mod device;
mod diff;
mod disk;
mod draft;
mod event;
mod flatten;
pub mod freeze;
mod hash_tree;
mod health;
mod history;
mod hold;
mod image;
mod import;
mod instance;
mod keys;
mod label;
mod merging;
mod mirror;
mod node;
pub mod observation;
mod origin;
mod owner;
mod pools;
mod receive;
mod relocate;
mod repo;
mod resize;
mod rollback;
mod schedule;
mod sector;
mod selector;
mod send;
mod session;
mod snapshot;
mod space;
mod sparse;
mod staging;
mod status;
mod stream;
mod trash;
mod verify;
mod volume;

pub use bytes::Bytes;
use csnap_admin::{consent, error};
pub use csnap_backup::core::{Pruned, RepositoryPolicy, Retention};
pub use csnap_backup::shell::{Credentials, S3Options};
pub use csnap_proto::{Name, NameError, Target};
/// The runtime that this crate needs.
#[doc(no_inline)]
pub use tokio;

pub use self::backup::{Backup, BackupOptions};
pub use self::cluster::Cluster;
pub use self::create::VolumeOptions;
pub use self::delete::{DeleteOptions, Deleted};
pub use self::device::Device;
pub use self::diff::Changes;
pub use self::disk::Disk;
pub use self::event::Event;
pub use self::health::{Health, Problem, Severity};
pub use self::history::{Actor, HistoryEntry};
pub use self::hold::{DEFAULT_OWNER, Holds};
pub use self::image::Format;
pub use self::import::Source;
pub use self::keys::{MasterKey, MasterKeyState, record_key_of};
pub use self::label::Labels;
pub use self::mirror::runner as mirror_runner;
pub use self::mirror::{Mirror, MirrorOptions, MirrorRole, MirrorState, MirroredVolume, TokenOptions};
pub use self::node::{PoolUpgrade, Priority, Sharing};
pub use self::owner::Owner;
pub use self::receive::{ReceiveOptions, Received};
pub use self::repo::runner as backup_runner;
pub use self::repo::{
    BackedUp, LastBackup, LastVerification, Location, Repository, RepositoryCheck, RestoreAllOptions,
    RestoreOptions, Restored, RunningBackup, StoredBackup, StoredSnapshot,
};
pub use self::resize::{NewSize, Resized};
pub use self::rollback::{RollbackOptions, RolledBack};
pub use self::schedule::{
    BackupPlan, Rule, Schedule, ScheduleChange, ScheduleChanged, ScheduleOptions, Scope, TimeOfDay, Zone,
};
pub use self::selector::{Selector, SnapshotRange};
pub use self::send::SendOptions;
pub use self::snapshot::{Created, Snapshot, SnapshotDetails, SnapshotOptions};
pub use self::space::{HeldBy, SnapshotSpace};
pub use self::status::{Agent, Node, NodeState, PoolSpace, Server, ServerState, Status};
pub use self::trash::TrashEntry;
pub use self::verify::{Verdict, Verification, Verifier};
pub use self::volume::{Attachment, Layout, Limits, Volume};
pub use csnap_admin::consent::{Consent, Loss};
pub use csnap_admin::error::{Code, Error, Reason, Result};

#[doc(hidden)]
pub use self::backup::record_as_raw;
#[doc(hidden)]
pub use self::repo::sharing::{RepositorySummary, SharedRepository};
