//! The command lines of `csnap key`.

use std::path::PathBuf;

use clap::builder::BoolishValueParser;
use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub(crate) enum Key {
    /// Create the cluster's master key, and write a copy of it for you to keep.
    ///
    /// Every server gets the key. If they are all lost, only the copy and its passphrase open the encrypted volumes.
    Init(NewCopy),
    /// Replace the master key, under running guests, and write a copy of the new one.
    ///
    /// Afterwards the old key opens nothing in any pool. After an interruption, repeat the command.
    Change(NewCopy),
    /// Add a master key from its copy: after the loss of all hosts, or at a second site.
    Add {
        /// The file that `csnap key init` or `csnap key change` has written.
        file: PathBuf,
        /// Read the passphrase from this file, instead of asking for it.
        #[arg(long, value_name = "FILE")]
        passphrase_file: Option<PathBuf>,
    },
    /// List the master keys that this host has, or that volumes need, and how each host has sealed its keyring.
    #[command(visible_alias = "ls")]
    List,
    /// Remove a key that was added, and that no volume needs, from all hosts.
    #[command(visible_alias = "rm")]
    Remove {
        /// The key, as `csnap key list` names it.
        id: String,
    },
    /// Show or set whether the pool encrypts new volumes.
    Default {
        /// `on` or `off`.
        #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
        setting: Option<bool>,
    },
    /// Store this host's keyring as a systemd credential, which its TPM guards.
    ///
    /// The keyring has the master keys, the keys of the repositories, and the addresses of webhooks. Sealing without a TPM needs --force.
    Seal(super::consent::Consent),
    /// Write the data key of a volume to a file, for other programs such as cryptsetup.
    ///
    /// The file has 64 bytes for aes-xts-plain64. It opens the volume, its snapshots and its clones for good, whatever the master key is.
    Export {
        /// The volume, or an image that `csnap salvage` has written.
        #[arg(value_name = "VOLUME")]
        of: String,
        /// The new file.
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(crate) struct NewCopy {
    /// The new file for your copy of the key. It is encrypted with a passphrase.
    #[arg(long, value_name = "FILE")]
    pub(crate) out: PathBuf,
    /// Read the passphrase from this file, instead of asking for it.
    #[arg(long, value_name = "FILE")]
    pub(crate) passphrase_file: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct Encryption {
    /// Encrypt the volume. The default is that of `csnap key default`, or to encrypt if the source is encrypted.
    #[arg(long)]
    encrypt: bool,
    /// Do not encrypt the volume.
    #[arg(long, conflicts_with = "encrypt")]
    no_encrypt: bool,
}

impl Encryption {
    pub(crate) fn wanted(&self) -> Option<bool> {
        (self.encrypt || self.no_encrypt).then_some(self.encrypt)
    }
}
