//! Reads the secrets of a repository, from the terminal, a file or the environment. None is ever an argument.

use std::io::IsTerminal;
use std::path::Path;

use csnap::{Credentials, Location, S3Options};
use csnap_admin::fail;
use csnap_host::machine::config;

use crate::args::repo::Access;

pub(super) fn location(access: &Access) -> anyhow::Result<Location> {
    let (path, endpoint) = match (access.location.split_once(':'), &access.endpoint) {
        (Some(("s3", rest)), Some(endpoint)) if rest.starts_with("//") && !rest.contains('@') => {
            (&rest[2..], endpoint)
        }
        (Some(("s3", _)), None) => fail!(Invalid, "a bucket needs its server: give --endpoint https://HOST"),
        (scheme, None)
            if scheme.is_none_or(|(scheme, _)| scheme.contains('/')) && !access.location.is_empty() =>
        {
            return Ok(Location::Directory(access.location.clone().into()));
        }
        _ => fail!(
            Invalid,
            "the location must be s3://BUCKET/PREFIX with --endpoint, or a directory without it"
        ),
    };
    let credentials = if access.instance_role {
        Credentials::InstanceRole
    } else {
        let variable = |name| {
            std::env::var(name).ok().map(|text| text.trim().to_owned()).filter(|text| !text.is_empty())
        };
        let [id, secret] = [("AWS_ACCESS_KEY_ID", "Access key"), ("AWS_SECRET_ACCESS_KEY", "Secret key")]
            .map(|(name, prompt)| variable(name).map_or_else(|| ask(prompt, &format!("set {name}")), Ok));
        Credentials::Key { id: id?, secret: secret?, session_token: variable("AWS_SESSION_TOKEN") }
    };
    let mut server = S3Options::new(endpoint, credentials);
    (server.region, server.ca) =
        (access.region.clone(), access.ca_file.as_deref().map(config::read).transpose()?.map(without_mark));
    (server.proxy, server.virtual_host) = (access.proxy.clone(), access.virtual_host);
    Ok(Location::S3 { path: path.to_owned(), server })
}

/// One that `is_new` is asked for twice.
pub(super) fn passphrase(file: Option<&Path>, is_new: bool) -> anyhow::Result<String> {
    const INSTEAD: &str = "give --passphrase-file";
    csnap_keys::keep_out_of_core_dumps();
    let Some(file) = file else {
        let typed = ask(if is_new { "New passphrase" } else { "Passphrase" }, INSTEAD)?;
        if is_new && ask("Repeat it", INSTEAD)? != typed {
            fail!(Invalid, "the two passphrases differ");
        }
        return Ok(typed);
    };
    let line = without_mark(config::read_secret(file)?).trim_end_matches(['\r', '\n']).to_owned();
    if line.contains(char::is_control) {
        fail!(Invalid, "{} must have the passphrase alone, on one line of UTF-8", file.display());
    }
    Ok(line)
}

fn ask(prompt: &str, instead: &str) -> anyhow::Result<String> {
    if !std::io::stdin().is_terminal() {
        fail!(Invalid, "there is no terminal to ask for the {}; {instead}", prompt.to_lowercase());
    }
    Ok(rpassword::prompt_password(format!("{prompt}: "))?)
}

/// Removes a byte order mark.
fn without_mark(text: String) -> String {
    text.strip_prefix('\u{feff}').map_or(text.clone(), str::to_owned)
}
