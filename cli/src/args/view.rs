//! The commands that only look. The host daemon runs them as root for the group `csnap-view`, so none may name a file or an address.

use clap::ArgMatches;

const COMMANDS: &str = "
    cluster show, diff, du, health, history, lockd show, metrics, mirror list, node list, notify list, pool list, schedule list, server show,
    snapshot list, snapshot show, status, store journal, store show, top, trash list, volume list, volume show, volume tree";

/// The options of those commands, and of the commands above them, that name a file or an address.
const OUTWARD: [&str; 3] = ["config", "lockd", "pool"];

/// A command that only looks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Look {
    /// Any member can run it.
    AtHosts,
    /// It needs an agent, and ends by itself.
    AtPool,
    /// It needs an agent, and runs until it is interrupted.
    Watch,
}

pub(super) fn look(mut found: &ArgMatches) -> Option<Look> {
    let (mut path, mut is_watch) = (Vec::new(), false);
    while let Some((name, inner)) = found.subcommand() {
        if inner.ids().any(|id| OUTWARD.contains(&id.as_str())) {
            return None;
        }
        is_watch |= name == "top" || matches!(inner.try_get_one("watch"), Ok(Some(&true)));
        path.push(name);
        found = inner;
    }
    COMMANDS.split(',').any(|known| known.trim() == path.join(" ")).then(|| match path[0] {
        _ if is_watch => Look::Watch,
        "cluster" | "lockd" | "notify" => Look::AtHosts,
        _ => Look::AtPool,
    })
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::path::PathBuf;

    use clap::{CommandFactory, value_parser};

    use super::*;
    use crate::args::Cli;

    #[test]
    fn no_option_of_a_viewer_names_a_file_or_an_address() {
        let is_outward = |option: &&clap::Arg| {
            let kind = option.get_value_parser().type_id();
            kind == value_parser!(PathBuf).type_id()
                || kind == std::any::TypeId::of::<SocketAddr>()
                || kind == std::any::TypeId::of::<csnap_transport::Address>()
        };
        for path in COMMANDS.split(',') {
            let mut command = Cli::command();
            for name in path.split_whitespace() {
                command = command.find_subcommand(name).unwrap_or_else(|| panic!("{path}")).clone();
                for option in command.get_arguments().filter(is_outward) {
                    assert!(OUTWARD.contains(&option.get_id().as_str()), "{path}: {option:?}");
                }
            }
        }
    }

    #[test]
    fn a_change_and_another_pools_address_are_no_looks() {
        for (line, expected) in [
            ("--json volume ls", Some(Look::AtPool)),
            ("status --watch", Some(Look::Watch)),
            ("lockd show", Some(Look::AtHosts)),
            ("lockd show --lockd 127.0.0.1:1", None),
            ("store show --pool replicated://127.0.0.1:1", None),
            ("volume delete vm", None),
            ("view-only -- status", None),
        ] {
            let cli = crate::args::parse(["csnap"].into_iter().chain(line.split(' ')).map(Into::into));
            assert_eq!(cli.unwrap().look, expected, "{line}");
        }
    }
}
