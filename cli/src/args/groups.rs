//! The groups in which `csnap --help` and the reference list the commands.

use std::fmt::Write;

use clap::Command;

/// Each heading, with its commands.
pub(crate) const GROUPS: [(&str, &[&str]); 8] = [
    ("Volumes", &["volume", "snapshot", "clone", "schedule", "trash", "key", "du", "history"]),
    ("Guests", &["attach", "detach", "qemu", "libvirt"]),
    ("Backup", &["backup", "restore", "repo", "mirror", "diff", "send", "receive"]),
    (
        "Cluster",
        &[
            "status", "health", "notify", "top", "web", "report", "metrics", "cluster", "node", "server",
            "pool", "store", "cert", "config",
        ],
    ),
    ("Recovery", &["scrub", "check", "salvage"]),
    ("Locks", &["lock", "kv", "lockspace", "lockd"]),
    ("Daemons", &["up", "agent", "export", "host", "devices"]),
    ("Shell", &["completions"]),
];

/// Replaces the flat list of commands in the help.
pub(super) fn grouped(root: Command) -> Command {
    let (heading, literal) = (root.get_styles().get_header(), root.get_styles().get_literal());
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (group, names) in GROUPS {
        let _ = writeln!(template, "\n{heading}{group}:{heading:#}");
        for name in names {
            let about =
                root.find_subcommand(name).and_then(Command::get_about).expect("every command has help");
            let _ = writeln!(template, "  {literal}{name:<11}{literal:#}  {about}");
        }
    }
    let _ = write!(
        template,
        "\n{heading}Options:{heading:#}\n{{options}}\n\nFor a command's own help, run csnap help COMMAND."
    );
    root.help_template(template)
}
