//! The command line of `csnap trash`.

use std::time::Duration;

use clap::Subcommand;
use csnap_proto::quantity;

#[derive(Debug, Subcommand)]
pub(crate) enum Trash {
    /// List the deleted volumes that `csnap volume undelete` can bring back.
    #[command(visible_alias = "ls")]
    List,
    /// Delete volumes in the trash for good.
    Empty {
        /// The name or the ID of each volume. Without any, all are deleted.
        #[arg(value_name = "NAME")]
        volumes: Vec<String>,
    },
    /// Set or show for how long deleted volumes are kept.
    ///
    /// The default is a day. The volumes that are in the trash keep their time.
    Keep {
        /// A duration of up to 366d, such as 12h or 7d; or `off`.
        #[arg(value_name = "DURATION", value_parser = parse_period)]
        period: Option<Duration>,
    },
}

fn parse_period(text: &str) -> Result<Duration, String> {
    if matches!(text, "off" | "0") { Ok(Duration::ZERO) } else { quantity::long_duration(text) }
}
