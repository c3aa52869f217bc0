//! The command lines of `csnap mirror`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use csnap::MirrorOptions;
use csnap_proto::Name;

use super::consent::Consent;
use super::schedule::parse_every;
use super::value::{self, count};

#[derive(Debug, Subcommand)]
pub(crate) enum Mirror {
    /// Offer volumes to a second site, and print the token for `csnap mirror add` there.
    ///
    /// The token works once, within a day. For a mirror that exists, the command prints a new token, as for a second site that was rebuilt.
    Token {
        /// A name of your choice for the mirror.
        name: Name,
        /// Names of volumes, or patterns such as 'vm-*'. Volumes that match later join too.
        #[arg(value_name = "VOLUMES")]
        patterns: Vec<String>,
        /// The TCP port on which this site listens. The default is 7005, or 7015 and so on for a further pool.
        #[arg(long)]
        port: Option<u16>,
        /// Where the second site finds this one, as HOST or HOST:PORT, separated by commas. The default is the addresses of this cluster's
        /// hosts. Only the host that has the server listens.
        #[arg(long, value_name = "ADDRESSES", value_delimiter = ',')]
        address: Vec<String>,
    },
    /// Begin to copy the volumes that another site has offered.
    Add {
        /// A name of your choice for the mirror.
        name: Name,
        /// A private file with the token. The default is standard input.
        #[arg(value_name = "FILE", default_value = "-", hide_default_value = true)]
        token: PathBuf,
        #[command(flatten)]
        settings: Settings,
    },
    /// Change the settings for this site's copies, or the volumes that this site offers. A run follows at once.
    Set {
        /// The mirror.
        name: Name,
        /// Names and patterns that replace the present ones. A volume that has joined stays until you remove it. One that you have
        /// removed joins again only if you name it.
        #[arg(value_name = "VOLUMES")]
        patterns: Vec<String>,
        #[command(flatten)]
        settings: Settings,
    },
    /// List the mirrors, and each volume's role, lag and progress.
    #[command(visible_alias = "ls")]
    List {
        /// Only this mirror.
        name: Option<Name>,
    },
    /// Stop all writes at this site, and wait until the other site has the last of them.
    ///
    /// Stop the guests first. Then run `csnap mirror promote` at the other site, and this site's volumes become its copies.
    Demote(Volumes),
    /// Make this site's copies writable.
    ///
    /// Unless the other site was demoted, the command needs --force, and says how old the data is. It needs nothing from the other site.
    Promote {
        #[command(flatten)]
        of: Volumes,
        #[command(flatten)]
        consent: Consent,
    },
    /// Make this site follow the other, after that was promoted with --force.
    ///
    /// What was written here since the last run stays in a snapshot named diverged-TIME. Only the differences are copied.
    Reverse(Volumes),
    /// End a mirror, or take volumes out of it. Copies become ordinary volumes.
    #[command(visible_alias = "rm")]
    Remove(Volumes),
}

#[derive(Debug, Args)]
pub(crate) struct Volumes {
    /// The mirror.
    pub(crate) name: Name,
    /// Only these volumes. The default is all.
    pub(crate) volumes: Vec<Name>,
}

#[derive(Debug, Args)]
pub(crate) struct Settings {
    /// The time between two runs. A new mirror has 5min.
    #[arg(long, value_name = "DURATION", value_parser = parse_every)]
    every: Option<Duration>,
    /// The copies keep the newest N runs. A new mirror has 12.
    #[arg(long, value_name = "N", value_parser = count(1))]
    keep: Option<u32>,
    /// They also keep the first run of each of the last N days. A new mirror has 7.
    #[arg(long, value_name = "N", value_parser = count(0))]
    keep_daily: Option<u32>,
    /// They also keep the first run of each of the last N weeks.
    #[arg(long, value_name = "N", value_parser = count(0))]
    keep_weekly: Option<u32>,
    /// They also keep the first run of each of the last N months.
    #[arg(long, value_name = "N", value_parser = count(0))]
    keep_monthly: Option<u32>,
    /// Limit what this site receives, in compressed bytes per second, such as 10M.
    #[arg(long, value_parser = value::rate)]
    rate: Option<u64>,
}

impl From<Settings> for MirrorOptions {
    fn from(it: Settings) -> Self {
        let mut options = Self::default();
        (options.every, options.bytes_per_second) = (it.every, it.rate);
        options.keep = [it.keep, it.keep_daily, it.keep_weekly, it.keep_monthly];
        options
    }
}
