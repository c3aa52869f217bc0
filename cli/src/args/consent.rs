//! The options that give consent to a command's losses, or only list them.

#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct Consent {
    /// Go ahead although the command destroys, stops or overrides something that it does not name.
    #[arg(long)]
    force: bool,
    /// Change nothing, and list the losses that need --force.
    #[arg(long)]
    dry_run: bool,
}

impl From<Consent> for csnap::Consent {
    fn from(Consent { force, dry_run }: Consent) -> Self {
        of(force, dry_run)
    }
}

/// For a command that has another name for `--force`.
pub(crate) fn of(is_given: bool, dry_run: bool) -> csnap::Consent {
    if dry_run { csnap::Consent::DryRun } else { is_given.into() }
}
