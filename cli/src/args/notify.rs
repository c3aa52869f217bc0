//! The command lines of `csnap notify`.

use std::path::PathBuf;

use clap::{ArgGroup, Subcommand};
use csnap_proto::Name;

#[derive(Debug, Subcommand)]
pub(crate) enum Notify {
    /// Add a receiver.
    #[command(group(ArgGroup::new("target").required(true).args(["webhook", "mail", "program"])))]
    Add {
        /// A name of your choice.
        name: Name,
        /// POST JSON to this address. Without a value, the address is read from standard input, where other users cannot see its secret.
        #[arg(long, value_name = "URL", num_args = 0..=1, default_missing_value = "-")]
        webhook: Option<String>,
        /// Send mail to these addresses, separated by commas, through each host's `sendmail`.
        #[arg(long, value_name = "ADDRESSES", value_delimiter = ',')]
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
    /// Remove a receiver.
    #[command(visible_alias = "rm")]
    Remove {
        /// The receiver.
        name: Name,
    },
}
