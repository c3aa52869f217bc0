//! Command lines that must parse, and others that must not.

use super::*;

fn cli(line: &str) -> Result<Cli, clap::Error> {
    Cli::try_parse_from(line.split(' ')).and_then(check)
}

#[test]
fn every_command_of_the_reference_parses() {
    for line in [
        "csnap up",
        "csnap up --nodes 3 --nbd 127.0.0.1:0",
        "csnap lockd --config f",
        "csnap lockd show",
        "csnap lockd show --lockd 127.0.0.1:7000,127.0.0.1:7001",
        "csnap lockd add 10.0.0.4:7000",
        "csnap lockd add n2",
        "csnap lockd add unix:/run/csnap/lockd.sock",
        "csnap lockd remove n2",
        "csnap lockd remove 00000000deadbeef",
        "csnap lockd move n2",
        "csnap agent --config f",
        "csnap server --config f",
        "csnap export --config f",
        "csnap volume create v --size 10G",
        "csnap volume create v --size 10G --layout thin --chunk 64K",
        "csnap volume create v --origin /dev/sdb",
        "csnap volume create v --from image.raw",
        "csnap volume create v --from image --format qcow2",
        "csnap volume list",
        "csnap volume show v",
        "csnap volume resize v --size 2T",
        "csnap volume rename v w",
        "csnap volume delete v",
        "csnap volume flatten v",
        "csnap snapshot create v@a w@a",
        "csnap snapshot list",
        "csnap snapshot list v",
        "csnap snapshot show v@a",
        "csnap snapshot delete v@a --force",
        "csnap snapshot delete v@a v@b",
        "csnap snapshot rollback v@a",
        "csnap snapshot rename v@a b",
        "csnap snapshot priority v@a -5",
        "csnap clone v@a w",
        "csnap diff v@a v@b",
        "csnap diff v@a v",
        "csnap send v@a",
        "csnap send v@a..b --rate 100M",
        "csnap receive w",
        "csnap attach v",
        "csnap attach v@a /dev/nbd0",
        "csnap attach v /dev/nbd0 --block-size 4096",
        "csnap attach --uri nbd://10.0.0.1/v /dev/nbd0",
        "csnap attach --list",
        "csnap attach v auto --movable",
        "csnap attach --uri nbd://10.0.0.1/v auto",
        "csnap detach /dev/nbd0",
        "csnap qemu v",
        "csnap libvirt v@a",
        "csnap lockspace list",
        "csnap lockspace create s --lockd 127.0.0.1:1,unix:/run/csnap/lockd.sock",
        "csnap lockspace list --at 127.0.0.1:1",
        "csnap lockspace migrate s --to 127.0.0.1:1,127.0.0.1:2",
        "csnap lockspace abort s",
        "csnap lockspace activate s --source-is-lost",
        "csnap lockspace discard s --source-serves",
        "csnap pool create p --shared",
        "csnap cert ca d --cluster prod",
        "csnap cert node n1 --dir d --host n1.example --host 10.0.0.1",
        "csnap cert lockd n1 --dir d --days 30",
        "csnap cert operator ann --dir d --renew",
        "csnap cert client app",
        "csnap node list",
        "csnap node priority n1 50",
        "csnap node priority n1 auto",
        "csnap node fence n1 --fenced",
        "csnap server show",
        "csnap server move n2",
        "csnap status --watch",
        "csnap check --pool p --repair",
    ] {
        if let Err(error) = cli(line) {
            panic!("{line}: {error}");
        }
    }
}

#[test]
fn the_help_lists_every_command_in_one_group() {
    let root = Cli::command();
    let mut visible: Vec<_> =
        root.get_subcommands().filter(|one| !one.is_hide_set()).map(clap::Command::get_name).collect();
    let mut listed = groups::GROUPS.map(|(_, names)| names).concat();
    visible.sort_unstable();
    listed.sort_unstable();
    assert_eq!(listed, visible);
    let help = groups::grouped(root.clone()).render_help().to_string();
    assert!(help.contains("\nRecovery:\n  scrub ") && help.lines().all(|line| line.len() <= 100), "{help}");
}

#[test]
fn global_options_stand_before_or_after_the_command() {
    for line in ["csnap --json --dir d volume list", "csnap volume list --dir d --json"] {
        let cli = cli(line).expect(line);
        assert!(cli.json && cli.dir() == Ok("d".into()), "{line}");
    }
}

#[test]
fn a_wrong_command_line_is_told_in_one_line() {
    for line in [
        "csnap up --nodes 0",
        "csnap up --frobnicate",
        "csnap volume create v",
        "csnap volume create v --size 10X",
        "csnap volume create v --size 0",
        "csnap volume create v --size 10G --chunk 5K",
        "csnap volume create a/b --size 1G",
        "csnap volume create v --origin a --from b",
        "csnap snapshot create v",
        "csnap snapshot create",
        "csnap snapshot delete",
        "csnap node priority n1 often",
        "csnap lockspace migrate s",
        "csnap lockspace create a/b",
        "csnap check",
        "csnap server",
        "csnap server --config f show",
        "csnap lockd",
        "csnap lockd --config f show",
        "csnap lockd move",
        "csnap lockd move a/b",
        "csnap lockd show --lockd nowhere",
        "csnap attach",
        "csnap attach a/b",
        "csnap attach /dev/nbd0",
        "csnap attach v --uri nbd://10.0.0.1/v /dev/nbd0",
        "csnap attach v /dev/nbd0 --block-size 100",
        "csnap frobnicate",
    ] {
        let text = one_line(&cli(line).expect_err(line));
        assert!(text.ends_with("; see csnap --help") && text.lines().count() == 1, "{text}");
    }
}
