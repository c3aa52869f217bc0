//! The command lines of `csnap cluster` and `csnap config`.

use std::path::PathBuf;

use clap::Subcommand;
use csnap_host::Host;
use csnap_proto::{Name, quantity};

const DAY_SECONDS: u64 = 86_400;

fn seconds(
    allowed: std::ops::RangeInclusive<u64>,
    shown: &'static str,
) -> impl Fn(&str) -> Result<i64, String> + Clone {
    move |text| {
        Some(quantity::duration(text)?.as_secs())
            .filter(|seconds| allowed.contains(seconds))
            .map(u64::cast_signed)
            .ok_or(format!("it must be from {shown}"))
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Cluster {
    /// Create a cluster's pool, its certificate authority, and one bundle for each host.
    ///
    /// Run it once, on a host that has the shared file system mounted, if there is one. The first three hosts run lockd; of fewer, only the first.
    /// Each bundle holds its host's private keys: copy it there securely, and install it with `csnap cluster install`.
    Init {
        /// The pool's directory, the same on every host; or `rados://[USER@]CEPH_POOL/NAME`. It is created unless it is a shared pool already.
        #[arg(long, value_name = "PATH", required_unless_present = "replicated")]
        pool: Option<PathBuf>,
        /// Use no shared storage: up to three hosts each keep a replica of the pool in this directory, on a local disk. One host is enough to begin.
        #[arg(long, value_name = "DIR", conflicts_with = "pool")]
        replicated: Option<PathBuf>,
        /// Directory for the authority and the bundles. Keep it private, and leave it in place.
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
        /// How long the hosts' certificates last, from 1m to 3650d. They are renewed in the last third of that time.
        #[arg(long, value_name = "DURATION", default_value = "730d", value_parser = seconds(60..=3650 * DAY_SECONDS, "1m to 3650d"))]
        certificate_lifetime: i64,
        /// A third machine for two servers, so that either of those can fail. It needs no data disk, and runs no guests.
        #[arg(long, value_name = "NAME=ADDRESS")]
        witness: Option<Host>,
        /// Each host's node name, and its IP address or host name.
        #[arg(required = true, value_name = "NAME=ADDRESS")]
        hosts: Vec<Host>,
    },
    /// Create the bundle for one more host.
    ///
    /// The host runs an agent, and no lockd or store. With `csnap cluster token`, no private key has to be copied.
    Add {
        /// The host's node name, and its IP address or host name.
        #[arg(value_name = "NAME=ADDRESS")]
        host: Host,
        /// The directory that `cluster init` wrote. By default it is --dir, the current directory, or the only such directory in it.
        #[arg(long, value_name = "DIR")]
        out: Option<PathBuf>,
    },
    /// Install a bundle on this host, check the pool, and start the services.
    ///
    /// Writes the configuration and the certificates to /etc/csnap. With systemd, the services run as the user `csnap` and start
    /// at boot. Without it, they run in the background until the next reboot. The command can be repeated, and keeps the files
    /// that exist.
    Install {
        /// This host's bundle.
        bundle: PathBuf,
        /// Install under this directory instead of /, and do not use systemd. Commands then need `--dir DIR/run/csnap`.
        #[arg(long, value_name = "DIR")]
        root: Option<PathBuf>,
    },
    /// Print a token with which one more host can join.
    ///
    /// The token works once, and replaces an earlier one for the same name. Until it is used, it gives full access to the cluster.
    /// With the name of a member whose system is erased or powered off, it lets a reinstalled host take that member's place.
    Token {
        /// The new host's node name, and its IP address or host name.
        #[arg(value_name = "NAME=ADDRESS")]
        host: Host,
        /// Let the host join as a witness, so that either of two servers can fail. It needs no data disk, and runs no guests. To
        /// replace a witness, let another join, and run `csnap cluster replace`.
        #[arg(long)]
        witness: bool,
        /// How long the token works, up to 7d.
        #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = seconds(1..=7 * DAY_SECONDS, "1s to 7d"))]
        expires: i64,
    },
    /// Make this host a member of a cluster, and start its services.
    ///
    /// The host gets a lockd and replicas only where the cluster has too few. After an interruption, repeat the command with the same token.
    Join {
        /// A private file with the output of `csnap cluster token`. By default, the token is read from standard input.
        #[arg(value_name = "FILE", default_value = "-", hide_default_value = true)]
        token_file: PathBuf,
        /// Install under this directory instead of /, and do not use systemd. Commands then need `--dir DIR/run/csnap`.
        #[arg(long, value_name = "DIR")]
        root: Option<PathBuf>,
    },
    /// List the hosts, what each runs, and the changes in progress.
    Show,
    /// Move the lockd and the replica of a living or dead host to another member.
    ///
    /// The old host stays a member, and keeps its guests. The change goes on if the command is interrupted. To give it up, remove the new host.
    /// A witness takes only the lockd, so a pool of three replicas then has two.
    Replace {
        /// The host that has them now, or had them until it was removed.
        old: Name,
        /// The host that takes them over.
        #[arg(long, value_name = "NEW")]
        with: Name,
        #[command(flatten)]
        consent: super::consent::Consent,
    },
    /// Set the number of a pool's replicas, and of the lockds with it.
    ///
    /// Three survive the loss of one host, and five the loss of two. If there are too few hosts, those that join later get the rest.
    SetReplicas {
        /// 3 or 5.
        count: usize,
        /// The hosts that gain or lose a replica, separated by commas. By default, csnap chooses.
        #[arg(long, value_name = "NODES", value_delimiter = ',')]
        hosts: Vec<Name>,
        #[command(flatten)]
        consent: super::consent::Consent,
    },
    /// Tell whether a host can be rebooted, and move the servers and leaders off it.
    ///
    /// Exits with status 1 if the reboot would stop the guests of other hosts, or if the host has guests of its own.
    PrepareReboot {
        /// The host's node name. The default is this host.
        host: Option<Name>,
    },
    /// Go on with the hosts that are left, after a majority is lost for good.
    ///
    /// Run it on one survivor, while the lost hosts are powered off. It says what may be lost, and asks for a confirmation. It then removes the
    /// lost hosts, and brings lockd and the pools back. Refused while a majority answers. After an interruption, repeat the command.
    Recover {
        /// Do not ask for a confirmation.
        #[arg(long)]
        yes: bool,
        /// Change nothing, and list the losses.
        #[arg(long)]
        dry_run: bool,
    },
    /// Take a host out of the cluster, and revoke its certificates.
    ///
    /// Refused while the host has guests or the authority, or if a quorum, the last copy or a master key depends on it. The host deletes its
    /// keyring, and no other file.
    /// Its name and its address can be used again.
    Remove {
        /// The host's node name.
        host: Name,
    },
    /// Move a host's daemons to another address, which the host must have already.
    SetAddress {
        /// The host's node name, and its new IP address or host name.
        #[arg(value_name = "NAME=ADDRESS")]
        host: Host,
    },
    /// Make this host the one that admits hosts and renews certificates.
    ///
    /// Use it before you remove the host that has the authority, or after that host is lost. It also creates the member record of a cluster
    /// that has none.
    SetAuthority {
        /// The directory that `cluster init` wrote, or a copy of any age. It must stay in place. Without it, the host gets a new CA in
        /// /etc/csnap/authority, which the hosts trust beside the former one.
        directory: Option<PathBuf>,
    },
    /// Restart the daemons of all hosts with the installed version, under running guests.
    ///
    /// Install the new version on every host first. The command restarts agents, exporters, lockds and stores, one at a time, and stops at
    /// the first problem. A second run goes on from there.
    Upgrade,
    /// Keep an installed node's daemons running, where there is no systemd.
    Supervise {
        /// The directory that the node is installed under, usually /.
        root: PathBuf,
    },
    /// Wait until this host can serve guests (run by systemd at boot).
    #[command(hide = true)]
    WaitOnline,
    /// Release this host's devices and volumes (run by systemd at shutdown).
    #[command(hide = true)]
    GoOffline,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Config {
    /// Check an agent.toml, lockd.toml, store.toml or operator.toml without starting anything.
    ///
    /// Checks keys and values, resolves host names, users and groups, and loads the certificates.
    Check {
        /// The file.
        file: PathBuf,
    },
}
