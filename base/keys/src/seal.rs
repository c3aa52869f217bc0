//! Encrypts a keyring as a systemd credential.

use std::io::{self, Write};
use std::process::{Command, Stdio};

use csnap_transport::whole;
use serde::{Deserialize, Serialize};

use crate::keep_out_of_core_dumps;

/// What guards a host's keyring on its disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[serde(rename_all = "kebab-case")]
pub enum Seal {
    /// Only the file's mode.
    #[default]
    #[display("none")]
    None,
    /// The host's TPM, together with systemd's key file.
    #[display("tpm")]
    Tpm,
    /// Only systemd's key file, which lies on the same disk. The operator has accepted that.
    #[display("key-file")]
    KeyFile,
    /// The same, but release 0.5 has chosen it without telling the operator.
    #[display("key-file")]
    KeyFileUnasked,
}

impl Seal {
    /// The credential depends on no measurement, because a firmware update changes those of all hosts at once. systemd 252 cannot decrypt
    /// a credential without any register, so it names register 22, which neither the firmware nor the system can extend.
    ///
    /// The kind of key is always named, because `systemd-creds` would silently leave out a TPM that it cannot use.
    pub(crate) fn encrypt(self, text: &str) -> io::Result<Vec<u8>> {
        let key: &[&str] = match self {
            Self::Tpm => &["encrypt", "--with-key=host+tpm2", "--tpm2-pcrs=22"],
            _ => &["encrypt", "--with-key=host"],
        };
        systemd_creds(key, text.as_bytes())
    }
}

pub(crate) fn decrypt(credential: &[u8]) -> io::Result<Vec<u8>> {
    systemd_creds(&["decrypt"], credential)
}

/// The program reads all its input before it writes.
fn systemd_creds(arguments: &[&str], input: &[u8]) -> io::Result<Vec<u8>> {
    // The model of a host needs no real cipher. tests/nemesis/keyring runs the program.
    if cfg!(test) {
        return Ok(input.iter().map(|byte| !byte).collect());
    }
    keep_out_of_core_dumps();
    let mut command = Command::new("systemd-creds");
    command.args(arguments).args(["--name=csnap-keys", "-", "-"]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|error| io::Error::other(format!("systemd-creds: {error}")))?;
    // If it has failed early, its own message says why.
    let _ = child.stdin.take().expect("it is piped").write_all(input);
    let output = whole::wait_blocking(child)?;
    let why = || {
        io::Error::other(
            String::from_utf8_lossy(&output.stderr).lines().last().unwrap_or("systemd-creds failed"),
        )
    };
    output.status.success().then(|| output.stdout.clone()).ok_or_else(why)
}
