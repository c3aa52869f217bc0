//! The command line, as clap reads it. Names are fixed: users and scripts rely on them.

mod at;
mod attach;
pub(crate) mod cert;
mod cluster;
pub(crate) mod consent;
mod daemon;
pub(crate) mod groups;
pub(crate) mod guest;
pub(crate) mod key;
pub(crate) mod kv;
pub(crate) mod label;
pub(crate) mod lock;
mod lockd;
pub(crate) mod lockspace;
#[cfg(test)]
mod losses;
pub(crate) mod mirror;
mod node;
pub(crate) mod notify;
mod pool;
pub(crate) mod repo;
mod schedule;
mod snapshot;
mod store;
#[cfg(test)]
mod tests;
mod trash;
pub(crate) mod value;
pub(crate) mod view;
mod volume;

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use csnap::{Code, Name, Selector, SnapshotRange};
use csnap_admin::hosts::{self, Hosts};
use csnap_admin::installed;

pub(crate) use self::attach::{Attach, AttachUse};
pub(crate) use self::cluster::{Cluster, Config};
pub(crate) use self::daemon::Daemon;
pub(crate) use self::lockd::{Lockd, LockdAction, LockdUse, Whom};
pub(crate) use self::node::Node;
pub(crate) use self::pool::Pool;
pub(crate) use self::schedule::Schedule;
pub(crate) use self::snapshot::Snapshot;
pub(crate) use self::store::{Store, StoreAction};
pub(crate) use self::trash::Trash;
use self::value::Layout;
pub(crate) use self::volume::{Volume, VolumeCreate};
use crate::output;

/// Most nodes that `csnap up` runs on one machine.
const NODES_MAX: i64 = 16;

/// Where `csnap up` listens for NBD if nothing else is said: the port that is registered for it.
const NBD_DEFAULT: &str = "127.0.0.1:10809";

/// Block volumes for hypervisors, with instant snapshots and clones.
#[derive(Debug, Parser)]
#[command(name = "csnap", version = env!("CSNAP_VERSION"), propagate_version = true, max_term_width = 100)]
pub(crate) struct Cli {
    /// Directory with the agents' sockets, such as the data directory of `csnap up`. For `csnap cert`, the
    /// directory of the certificate authority. The default is ./csnap-data, or /run/csnap on an installed node where that
    /// does not exist. Another user's ./csnap-data is refused.
    #[arg(long, global = true, env = "CSNAP_DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// The pool to work on, as `csnap pool list` names it. The default is the cluster's first pool, `default`.
    #[arg(long, global = true, env = "CSNAP_POOL_NAME", value_name = "NAME")]
    pool_name: Option<String>,
    /// Print results and errors as JSON.
    #[arg(long, global = true)]
    pub(crate) json: bool,
    #[command(subcommand)]
    pub(crate) command: Command,
    #[arg(skip)]
    pub(crate) look: Option<view::Look>,
}

impl Cli {
    /// The directory with the sockets of the chosen pool.
    pub(crate) fn pool_dir(&self) -> csnap::Result<PathBuf> {
        let is_for_one_pool = match &self.command {
            Command::Cluster(command) => matches!(command, Cluster::SetReplicas { .. }),
            Command::Up(_)
            | Command::Pool(_)
            | Command::Cert(_)
            | Command::Config(_)
            | Command::Health
            | Command::Notify(_)
            | Command::Report { .. }
            | Command::Metrics => false,
            Command::Lock(_) | Command::Kv(_) | Command::Lockd(_) | Command::Lockspace(_) => false,
            Command::Completions { .. } | Command::Manpages { .. } | Command::Web(_) => false,
            command => !command.is_daemon(),
        };
        match self.pool_name().filter(|_| is_for_one_pool) {
            Some(name) => Ok(csnap::Cluster::new(self.dir()?).pool(name)?.dir().to_owned()),
            None => self.dir(),
        }
    }

    /// An empty variable counts as none.
    pub(crate) fn pool_name(&self) -> Option<&str> {
        self.pool_name.as_deref().filter(|name| !name.is_empty())
    }

    pub(crate) fn dir(&self) -> csnap::Result<PathBuf> {
        let uses_dir = match &self.command {
            Command::Cluster(Cluster::Init { .. } | Cluster::Install { .. } | Cluster::Join { .. })
            | Command::Config(_)
            | Command::Completions { .. }
            | Command::Manpages { .. } => false,
            command => matches!(command, Command::Up(_)) || !command.is_daemon(),
        };
        if self.dir.is_none() && uses_dir {
            installed::check_local_dir()?;
        }
        Ok(match (&self.dir, &self.command) {
            (Some(dir), _) => dir.clone(),
            (None, Command::Up(_) | Command::Cert(_)) => installed::LOCAL_DIR.into(),
            (None, _) => installed::default_dir(),
        })
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a complete cluster on this machine, in the foreground until Ctrl-C.
    ///
    /// Creates the directory given by --dir if needed, with a pool and a 1 GiB volume named `demo`.
    Up(Up),
    /// Set up a cluster; add, replace, remove and upgrade its hosts; recover it.
    #[command(subcommand)]
    Cluster(Cluster),
    /// Check configuration files.
    #[command(subcommand)]
    Config(Config),
    /// Manage the group of lock daemons, or run one with --config.
    ///
    /// lockd is the replicated lock service that elects the server. The subcommands need no agent, and can be
    /// repeated after an interruption.
    Lockd(Lockd),
    /// Manage the replicas of a replicated pool, or run one with --config.
    ///
    /// A store keeps one replica of the pool on a local disk. The subcommands need no agent.
    Store(Store),
    /// Run a node's agent, which starts and supervises the node's server and exporter.
    Agent(Daemon),
    /// Run an installed host's daemon, which keeps its addresses and certificates current.
    #[command(mut_arg("config", |config| config.help("Path of the host's /etc/csnap/operator.toml")))]
    Host(Daemon),
    /// Run the service that keeps a node's kernel devices connected.
    Devices(Daemon),
    /// Show or move the active server.
    ///
    /// With --config, run a node's server. The agent normally does this.
    Server(Server),
    /// Run a node's NBD exporter (normally started by the agent).
    Export(Daemon),
    /// Create, list, resize, rename, move, flatten and delete volumes.
    #[command(subcommand)]
    Volume(Volume),
    /// Create, list, verify, roll back and delete snapshots.
    ///
    /// Wherever a command names an existing snapshot, a time can stand for the newest snapshot taken by then:
    /// VOL@-36h, VOL@2026-11-20T10:00Z, or VOL@2026-11-20. A time includes its own second, and a date its whole day in UTC.
    /// A date is only a name if the volume has snapshots that are named by dates.
    #[command(subcommand)]
    Snapshot(Snapshot),
    /// Take snapshots at an interval, and delete the old ones.
    #[command(subcommand)]
    Schedule(Schedule),
    /// List and empty the trash, which keeps deleted volumes for a while.
    ///
    /// When the pool has less than `full_below_bytes` free, the trash is emptied early, before any snapshot is dropped.
    #[command(subcommand)]
    Trash(Trash),
    /// Create a writable clone of a snapshot.
    ///
    /// The clone is a thin volume and is ready at once. The snapshot is kept as long as the clone depends on
    /// it. Clones can be snapshotted and cloned to any depth. An in-place parent that is detached, and unchanged since the
    /// snapshot, becomes thin; the command says so.
    Clone {
        /// Snapshot to clone, as VOL@SNAP. The name of a mirror's copy stands for its newest run.
        source: Selector,
        /// Name of the new volume.
        name: Name,
        /// Succeed without a change if a volume of that name exists. Reports another parent or other labels.
        #[arg(long)]
        if_not_exists: bool,
        #[command(flatten)]
        labels: label::NewLabels,
        #[command(flatten)]
        encryption: key::Encryption,
    },
    /// Create and change the master key of encrypted volumes.
    #[command(subcommand)]
    Key(key::Key),
    /// Show how much space volumes and their snapshots use, largest first.
    Du {
        /// Show only this volume.
        volume: Option<Name>,
        /// Break the space down by snapshot, or by range of adjacent snapshots that share it. Deleting all
        /// snapshots of a row frees that row's space.
        #[arg(long)]
        why: bool,
    },
    /// Verify all snapshots, as `csnap snapshot verify` does.
    Scrub {
        /// Verify only the snapshots of this volume.
        volume: Option<Name>,
    },
    /// List the ranges written between two snapshots, or since a snapshot.
    ///
    /// Prints offsets and lengths in bytes, rounded to whole chunks. Up to 1 MiB after the end of a guest's log
    /// may be listed too. The cost is proportional to the amount of change. For an attached thin volume on
    /// a file system the list may lack unflushed writes: the command warns of this, and `complete` is false in its JSON.
    Diff {
        /// The older snapshot, as VOL@SNAP.
        #[arg(value_parser = value::snapshot)]
        from: Selector,
        /// A newer snapshot, the volume itself, or a clone that descends from the older snapshot through any
        /// number of clones.
        to: Selector,
    },
    /// Back snapshots up to a repository or a raw image, incrementally where possible.
    ///
    /// With --repo, snapshots that were taken together become one backup. An interrupted backup is resumed when it is run again.
    ///
    /// For a file, FILE.csnap records which snapshot it holds. If that snapshot still exists, under any name, and the file is
    /// unchanged, only the differences are copied. Otherwise a full copy replaces the file once it is complete. A file that is not this
    /// volume's unchanged backup needs --force, and so does a device. An interrupted backup to a file leaves a whole snapshot.
    Backup(repo::Backup),
    /// Restore from a repository: to new volumes, or to an image file.
    ///
    /// Volumes that were snapshotted and backed up together are restored together. No existing volume or file is overwritten.
    Restore(repo::Restore),
    /// Create, list, serve, prune and verify repositories of backups, in S3 or a directory.
    #[command(subcommand)]
    Repo(repo::Repo),
    /// Make a node's scheduled backups (started by the agent).
    #[command(hide = true)]
    BackupRunner(Daemon),
    /// Run the pool's mirrors (started by the agent).
    #[command(hide = true)]
    MirrorRunner(Daemon),
    /// Keep copies of volumes at a second site, and switch between the sites.
    #[command(subcommand)]
    Mirror(mirror::Mirror),
    /// Scrub a pool on a file system, if that is due (started by the agent).
    #[command(hide = true)]
    Scrubber(Daemon),
    /// Write a full or incremental snapshot stream to standard output, for `csnap receive`.
    Send {
        /// VOL@SNAP for a full stream, or VOL@OLDER..SNAP for the changes since OLDER.
        what: SnapshotRange,
        /// Rate limit in bytes per second, such as 100M.
        #[arg(long, value_parser = value::rate)]
        rate: Option<u64>,
        /// Resume an interrupted stream at this offset. Data before the offset is sent as hashes only. If the
        /// receiver lacks some of that data, it reports the correct offset.
        #[arg(long, value_name = "OFFSET", value_parser = value::size)]
        resume: Option<u64>,
        /// Keep schedules from pruning the stream's snapshots, until a later stream begins at a newer one. Give each receiver of one
        /// volume a NAME of its own.
        #[arg(long, value_name = "NAME", num_args = 0..=1, require_equals = true, default_missing_value = "default")]
        keep_base: Option<Name>,
    },
    /// Read a stream from `csnap send` on standard input.
    ///
    /// A full stream creates a new volume, completely or not at all. An incremental stream adds a snapshot to
    /// a volume that has the older snapshot and has not been written since. If an incremental stream is
    /// truncated or damaged, the volume stays blocked: send the stream again, or undo it with `csnap snapshot
    /// rollback`.
    ///
    /// With a --keep option, the volume's other received snapshots are then deleted, unless they are held, attached or cloned.
    Receive {
        /// Volume to create or update.
        name: Name,
        /// Layout of a newly created volume. The default is thin.
        #[arg(long, value_enum)]
        layout: Option<Layout>,
        /// Keep a partially received new volume, so that `csnap send --resume` can complete it. Give this
        /// option again when resuming.
        #[arg(long)]
        resumable: bool,
        #[command(flatten)]
        keep: repo::Keep,
    },
    /// Print the NBD URI of a volume or snapshot, or connect a kernel NBD device to it.
    ///
    /// The URI points to the exporter of the node whose agent answers. Connecting a device needs root, the
    /// `nbd` module and Linux 5.14 or later. The device reconnects when the exporter restarts. If it is connected
    /// already, the command waits until it has the volume's current size.
    Attach(Attach),
    /// Disconnect a kernel NBD device.
    Detach {
        /// The device, such as /dev/nbd0, or the volume or snapshot that it has.
        device: PathBuf,
    },
    /// Print the QEMU options that give a guest a volume or snapshot as a disk.
    Qemu(guest::QemuDisk),
    /// Print the libvirt disk element that gives a guest a volume or snapshot.
    Libvirt(guest::LibvirtDisk),
    /// List nodes, set their priority, replace their exporter, and fence them.
    #[command(subcommand)]
    Node(Node),
    /// List and create lockspaces, and migrate them between lockd groups.
    Lockspace(lockspace::Lockspaces),
    /// Add, list and remove pools, which hold volumes and snapshots.
    #[command(subcommand)]
    Pool(Pool),
    /// Create a certificate authority, and create and revoke TLS certificates.
    ///
    /// Certificates are written to the authority's directory, given by --dir, and the matching `[tls]` table
    /// is printed. No file is overwritten, except a certificate by --renew and ca.pem by `revoke`.
    #[command(subcommand)]
    Cert(cert::Cert),
    /// Use lockd's distributed locks from the shell.
    Lock(lock::Lock),
    /// Use lockd's keys and values from the shell.
    Kv(kv::Kv),
    /// Show the state of lockd, the server, the pool, the nodes and the volumes.
    Status {
        /// Refresh every second until Ctrl-C.
        #[arg(long)]
        watch: bool,
    },
    /// Report each problem of the cluster on one line, with its cure.
    ///
    /// Covers all pools. Exits with status 0 when all is well, 1 on a warning, 2 when service is down, and 3 when
    /// this user may not ask the daemons.
    Health,
    /// Print the metrics of the cluster and of this host, in Prometheus's text format.
    Metrics,
    /// Show the live activity of all volumes and replicas; q quits.
    Top,
    /// Have problems reported by webhook, by mail or to a program.
    ///
    /// A problem that has lasted for 30 s is reported once, with its cure, and again each day and at its end. The receivers belong to the
    /// cluster, so any host that survives can report.
    #[command(subcommand)]
    Notify(notify::Notify),
    /// Write an archive with the configuration, health and logs of all hosts.
    ///
    /// It also has their versions and the history. It has no key, password or guest data, but it has the names and addresses of hosts and volumes. A host that is down is left out.
    Report {
        /// The file to create. The default is csnap-report-TIME.tar.zst in the current directory.
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// Run a command for a user who may only look (started by the host daemon).
    #[command(hide = true)]
    ViewOnly {
        #[arg(last = true)]
        arguments: Vec<OsString>,
    },
    /// Serve a read-only dashboard for a browser, until Ctrl-C.
    ///
    /// Prints the page's address, which has a secret token. Whoever knows it sees the names, labels and activity of all volumes.
    Web(Web),
    /// Show who created, changed, deleted, rolled back or fenced what.
    ///
    /// The pool keeps the last 4096 entries of operators, and the last 1024 of schedules.
    History,
    /// Print a script that completes csnap's commands in a shell.
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Write the manual pages into a directory.
    #[command(hide = true)]
    Manpages { to: PathBuf },
    /// Check the consistency of a pool that is not in use.
    ///
    /// Stop the agents on all nodes first. Exits with status 1 if the pool is damaged, or if --data finds that checksums are lost.
    Check {
        /// The pool's directory, or its rados:// or replicated:// address.
        #[arg(long)]
        pool: PathBuf,
        /// Remove files that nothing refers to; those with data of a volume go to set-aside/ in the pool. Nothing changes if the pool is damaged.
        #[arg(long)]
        repair: bool,
        /// Also read all data that has checksums, and report corrupt blocks.
        #[arg(long)]
        data: bool,
    },
    /// Recover volumes and snapshots as raw images from a pool whose metadata is damaged.
    ///
    /// Stop the agents on all nodes first. Writes VOL.raw and VOL@SNAP.raw, and reports each as exact, as a best
    /// effort, or as lost. The pool is not changed, and no file is overwritten. Exits with status 1 unless every image is exact.
    Salvage {
        /// The pool's directory, or its rados:// or replicated:// address.
        #[arg(long)]
        pool: PathBuf,
        /// Directory for the images; created if needed.
        #[arg(long, value_name = "DIR")]
        to: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Up {
    /// Number of nodes, 1 to 16. Each node has an agent, a server and an exporter.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=NODES_MAX))]
    pub(crate) nodes: u32,
    /// TCP address of the first node's exporter, as HOST:PORT, or `none`. Port 0 picks a free port. Only you and root can
    /// connect to it, and the users that `nbd_tcp_users` names in the node's agent.toml.
    #[arg(long, default_value = NBD_DEFAULT, value_parser = parse_nbd)]
    pub(crate) nbd: NbdTcp,
    /// Keep the volumes in this directory, or in Ceph at `rados://[USER@]CEPH_POOL/NAME`, instead of in DIR/pool. The pool is
    /// created if needed, and remembered for later runs.
    #[arg(long)]
    pub(crate) pool: Option<PathBuf>,
    /// Keep the volumes in a replicated pool, with three replicas if there are three nodes or more, and otherwise one. This is
    /// remembered for later runs.
    #[arg(long, conflicts_with = "pool")]
    pub(crate) replicated: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Web {
    /// The address to listen on, as HOST:PORT. One that other machines can reach needs --tls-cert. Port 0 picks a free port.
    #[arg(long, default_value = "127.0.0.1:9810", value_name = "ADDRESS", value_parser = hosts::socket_address)]
    pub(crate) listen: SocketAddr,
    /// Keep the token in this file, so that the address outlasts a restart. The file is created if needed.
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// Serve HTTPS with this certificate chain, in PEM.
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    pub(crate) tls_cert: Option<PathBuf>,
    /// The certificate's private key, in PEM.
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    pub(crate) tls_key: Option<PathBuf>,
}

/// Where `csnap up` listens for NBD over TCP, if anywhere.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NbdTcp(pub(crate) Option<SocketAddr>);

fn parse_nbd(text: &str) -> Result<NbdTcp, String> {
    (text != "none").then(|| hosts::socket_address(text)).transpose().map(NbdTcp)
}

/// Two things under one name: a daemon with `--config`, an operator's command without.
#[derive(Debug, Args)]
pub(crate) struct Server {
    /// Run a server with this configuration file, agent.toml.
    #[arg(long)]
    config: Option<PathBuf>,
    /// Exit as soon as the process with this pid exits.
    #[arg(long, hide = true, requires = "config")]
    supervisor_pid: Option<u32>,
    /// Host names that the agent has resolved.
    #[arg(long, hide = true, requires = "config")]
    resolved: Option<Hosts>,
    #[command(subcommand)]
    action: Option<ServerAction>,
}

/// What is meant by `csnap server`.
#[derive(Debug)]
pub(crate) enum ServerUse {
    Daemon(Daemon),
    Action(ServerAction),
}

impl Server {
    /// The use, if the arguments are of one.
    pub(crate) fn usage(&self) -> Result<ServerUse, &'static str> {
        match (&self.config, &self.action) {
            (Some(config), None) => {
                let (config, supervisor_pid) = (config.clone(), self.supervisor_pid);
                Ok(ServerUse::Daemon(Daemon {
                    config,
                    supervisor_pid,
                    resolved: self.resolved.clone(),
                    take_over: None,
                }))
            }
            (None, Some(action)) => Ok(ServerUse::Action(action.clone())),
            (Some(_), Some(_)) => Err("csnap server takes --config or a command, not both"),
            (None, None) => Err("csnap server needs a command (show, move NODE) or --config FILE"),
        }
    }
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum ServerAction {
    /// Show which node runs the active server.
    Show,
    /// Move the active server to another node.
    Move {
        /// Node that takes over.
        node: Name,
    },
}

/// Reads the command line. Help goes to stdout with status 0; anything wrong is one line on stderr with status 2.
pub(crate) fn parse(arguments: impl IntoIterator<Item = OsString>) -> Result<Cli, ExitCode> {
    let arguments: Vec<_> = arguments.into_iter().collect();
    let json = arguments.iter().take_while(|word| *word != "--").any(|word| word == "--json");
    let cli = groups::grouped(Cli::command())
        .try_get_matches_from(arguments)
        .and_then(|found| Ok(Cli { look: view::look(&found), ..Cli::from_arg_matches(&found)? }))
        .and_then(check);
    cli.map_err(|error| match error.kind() {
        ErrorKind::DisplayHelp
        | ErrorKind::DisplayVersion
        | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            // In colours where there is a terminal. Nobody may be reading any more: nothing is left to be told.
            let _ = error.print();
            ExitCode::from(if error.use_stderr() { 2 } else { 0 })
        }
        _ => {
            output::error(json, &csnap::Error::new(Code::Usage, one_line(&error)).into());
            ExitCode::from(2)
        }
    })
}

impl Command {
    /// Whether it runs a daemon, whose working directory says nothing about its peers.
    pub(crate) fn is_daemon(&self) -> bool {
        match self {
            Self::Agent(_)
            | Self::Export(_)
            | Self::Host(_)
            | Self::Devices(_)
            | Self::BackupRunner(_)
            | Self::MirrorRunner(_)
            | Self::Scrubber(_) => true,
            Self::Store(store) => store.action.is_none(),
            Self::Lockd(lockd) => matches!(lockd.usage(), Ok(LockdUse::Daemon(_))),
            Self::Server(server) => matches!(server.usage(), Ok(ServerUse::Daemon(_))),
            Self::Attach(attach) => matches!(attach.usage(), Ok(AttachUse::Keep(..))),
            _ => false,
        }
    }
}

/// What clap's own rules cannot say.
fn check(cli: Cli) -> Result<Cli, clap::Error> {
    if let Command::Server(server) = &cli.command
        && let Err(what) = server.usage()
    {
        return Err(clap::Error::raw(ErrorKind::ArgumentConflict, what));
    }
    if let Command::Lockd(lockd) = &cli.command
        && let Err(what) = lockd.usage()
    {
        return Err(clap::Error::raw(ErrorKind::ArgumentConflict, what));
    }
    if matches!(&cli.command, Command::Store(store) if store.action.is_some() && store.daemon().is_some()) {
        return Err(clap::Error::raw(
            ErrorKind::ArgumentConflict,
            "csnap store takes --config or a command, not both",
        ));
    }
    if let Command::Attach(attach) = &cli.command
        && let Err(what) = attach.usage()
    {
        return Err(clap::Error::raw(ErrorKind::ArgumentConflict, what));
    }
    if let Command::Backup(backup) = &cli.command
        && let Err(what) = backup.usage()
    {
        return Err(clap::Error::raw(ErrorKind::ArgumentConflict, what));
    }
    Ok(cli)
}

/// Clap's text up to its first blank line, on one line, without its colours.
fn one_line(error: &clap::Error) -> String {
    let text = error.to_string();
    let words: Vec<_> =
        text.lines().take_while(|line| !line.is_empty()).flat_map(str::split_whitespace).collect();
    format!("{}; see csnap --help", words.join(" ").trim_start_matches("error: "))
}
