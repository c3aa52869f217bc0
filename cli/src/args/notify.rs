//! The command lines of `csnap notify`.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{ArgGroup, Subcommand};
use csnap_host::commands::notify::Format;
use csnap_proto::Name;

#[derive(Debug, Subcommand)]
pub(crate) enum Notify {
    /// Add a receiver.
    #[command(group(ArgGroup::new("target").required(true).args(["webhook", "mail", "program"])))]
    Add {
        /// A name of your choice.
        name: Name,
        /// POST to this address. Without a value, the address is read from standard input, where other users cannot see its secret.
        #[arg(long, value_name = "URL", num_args = 0..=1, default_missing_value = "-")]
        webhook: Option<String>,
        /// What the webhook gets; `text` suits ntfy. The default is that of a hosted service with this address, or else `json`.
        #[arg(long, conflicts_with_all = ["mail", "program"], value_parser = PossibleValuesParser::new(Format::NAMES).try_map(|name| name.parse::<Format>()))]
        format: Option<Format>,
        /// A header for the webhook, such as `Authorization: Bearer TOKEN`. Without a value, the header is read from standard input, after
        /// the address.
        #[arg(long, value_name = "HEADER", conflicts_with_all = ["mail", "program"], num_args = 0..=1, default_missing_value = "-")]
        header: Option<String>,
        /// Send mail to these addresses, separated by commas, through each host's `sendmail`.
        #[arg(long, value_name = "ADDRESSES")]
        mail: Vec<String>,
        /// The mail's sender. By default, `sendmail` chooses it.
        #[arg(long, value_name = "ADDRESS", conflicts_with_all = ["webhook", "program"])]
        from: Option<String>,
        /// Run this program as root, with the subject and the text as its arguments, and JSON on its standard input. Install it on
        /// every host, where only root can change it.
        #[arg(long, value_name = "PATH")]
        program: Option<PathBuf>,
    },
    /// List the receivers, and how many reports each has yet to get.
    #[command(visible_alias = "ls")]
    List,
    /// Send a test message from every host, because any of them may have to report.
    Test {
        /// The receiver. The default is all.
        name: Option<Name>,
    },
    /// Send nothing for a while, as during planned work.
    ///
    /// The pause ends by itself. Problems that are still there then are reported.
    Pause {
        /// How long, such as 2h. The most is 7d.
        #[arg(value_name = "DURATION", value_parser = csnap_proto::quantity::duration)]
        length: Duration,
    },
    /// End a pause early.
    Resume,
    /// Remove a receiver.
    #[command(visible_alias = "rm")]
    Remove {
        /// The receiver.
        name: Name,
    },
}
