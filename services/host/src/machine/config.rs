//! What a daemon checks of its file at startup, without the daemon.

use std::fs::File;
use std::io::IsTerminal;
use std::io::Read;
use std::os::fd::AsFd;
use std::path::Path;

use anyhow::Context;
use csnap::Code;
use csnap_admin::hosts::Hosts;
use csnap_admin::process::notice;
use csnap_admin::{fail, pool};
use csnap_agent::NodeConfig;
use csnap_agent::config::FenceConfig;
use csnap_exporter::LocalAccess;
use csnap_lockd::shell::LockdConfig;
use csnap_proto::{Caller, Role};
use csnap_server::shell::FenceAgent;
use csnap_transport::{Account, Tls, TlsConfig, secret, whole};

/// As in `operator.toml`.
#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct OnlyTls {
    tls: TlsConfig,
}

/// The longest configuration file or bundle.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Returns the daemon that the file is for.
pub fn check(file: &Path) -> anyhow::Result<&'static str> {
    let text = read(file)?;
    let has_key =
        |key: &str| text.lines().any(|line| line.split_once('=').is_some_and(|(name, _)| name.trim() == key));
    let is_store = has_key("replicas") || text.contains("[replicas]") || file.ends_with("store.toml");
    let is_lockd = (has_key("listen") || has_key("dir")) && !has_key("pool");
    if let Ok(OnlyTls { tls }) = toml::from_str(&text) {
        return check_certificate(Some(&tls), |_| true)
            .map(|()| "commands")
            .with_context(|| file.display().to_string());
    }
    let checked = Hosts::default().resolve_in(&text, file).and_then(|text| match () {
        () if is_store => check_store(&text, file),
        () if is_lockd => check_lockd(&text, file),
        () => check_agent(&text, file),
    });
    checked.map_err(|error| csnap::Error::new(Code::Invalid, csnap_admin::one_line(&error)).into())
}

/// A small text file, with the line ends of Unix.
pub fn read(file: &Path) -> anyhow::Result<String> {
    read_from(File::open(file).with_context(|| format!("cannot read {}", file.display()))?, file)
}

/// As [`read`], but refuses a file that other users can read.
pub fn read_secret(file: &Path) -> anyhow::Result<String> {
    read_open_secret(File::open(file).with_context(|| format!("cannot read {}", file.display()))?, file)
}

/// As [`read_secret`], for a file that is open already.
pub(crate) fn read_open_secret(open: File, file: &Path) -> anyhow::Result<String> {
    secret::check_private(file, &open.metadata()?).map_err(|why| csnap::Error::new(Code::Denied, why))?;
    read_from(open, file)
}

/// Reads a token from a file, or from standard input if `file` is `-`. Every local user can read a command's arguments. `maker` is the
/// command that prints tokens with this `prefix`.
pub fn read_token(
    file: &Path,
    (prefix, maker): (&str, &str),
    is_whole: impl Fn(&str) -> bool,
) -> anyhow::Result<String> {
    if file.to_string_lossy().trim_start().starts_with(prefix) && !file.exists() {
        fail!(
            Invalid,
            "the token must not be an argument, which other users can see; replace it with {maker}, and pass the new one on standard input or in a file"
        );
    } else if file != Path::new("-") {
        return read_secret(file);
    } else if !std::io::stdin().is_terminal() {
        return read_secret_input();
    }
    csnap_admin::process::notice("paste the token, and press Enter");
    let mut text = String::new();
    while !is_whole(&text) && text.len() as u64 <= FILE_BYTES_MAX {
        let line = whole::line(std::io::stdin().lock())?;
        text += &line;
        if line.len() <= "\n".len() {
            break;
        }
    }
    Ok(text)
}

/// As [`read_secret`], for standard input.
pub fn read_secret_input() -> anyhow::Result<String> {
    let (stdin, open) = (Path::new("/dev/stdin"), std::io::stdin().as_fd().try_clone_to_owned()?.into());
    read_open_secret(open, &stdin.canonicalize().unwrap_or(stdin.into()))
}

fn read_from(open: File, file: &Path) -> anyhow::Result<String> {
    let mut text = String::new();
    let read = open.take(FILE_BYTES_MAX + 1).read_to_string(&mut text);
    if read.with_context(|| format!("cannot read {}", file.display()))? as u64 > FILE_BYTES_MAX {
        fail!(Invalid, "{} is longer than the limit of {FILE_BYTES_MAX} bytes", file.display());
    }
    Ok(text.replace("\r\n", "\n"))
}

/// What an agent checks of its `file` when it starts, beyond what its server and its exporter check.
pub fn check_at_start(config: &NodeConfig, file: &Path) -> anyhow::Result<()> {
    config.check_no_stray_keys().map_err(anyhow::Error::msg).with_context(|| file.display().to_string())?;
    if config.fence.values().any(FenceConfig::has_secret) {
        read_secret(file)?;
    }
    local_access(config).map(drop).with_context(|| file.display().to_string())
}

fn check_lockd(text: &str, file: &Path) -> anyhow::Result<&'static str> {
    let config = LockdConfig::parse(text, file)?;
    check_certificate(config.tls.as_ref(), |own| own.role == Role::Lockd)
        .with_context(|| format!("{}: [tls]", file.display()))?;
    Ok("lockd")
}

fn check_store(text: &str, file: &Path) -> anyhow::Result<&'static str> {
    let config = csnap_store::shell::StoreConfig::parse(text, file)?;
    check_certificate(config.tls.as_ref(), |own| own.role == Role::Node && own.name == config.node)
        .with_context(|| format!("{}: [tls]", file.display()))?;
    if let Some(parent) = config.dir.parent().filter(|parent| !parent.is_dir()) {
        notice(format_args!(
            "warning: `dir` lies in {}, which does not exist on this host",
            parent.display()
        ));
    }
    Ok("store")
}

fn check_agent(text: &str, file: &Path) -> anyhow::Result<&'static str> {
    let (config, at) = (NodeConfig::parse(text, file)?, file.display());
    check_at_start(&config, file)?;
    check_certificate(config.tls.as_ref(), |own| own.role == Role::Node && own.name == config.node)
        .with_context(|| format!("{at}: [tls]"))?;
    check_certificate(config.nbd_tls.as_ref(), |_| true).with_context(|| format!("{at}: [nbd_tls]"))?;
    if config.etcd.is_some() && !cfg!(feature = "etcd") {
        fail!(Invalid, "{at}: this csnap was built without etcd; build it with --features etcd");
    }
    pool::check_address(&config.pool)?;
    if pool::expect_location(&config.pool).is_err() {
        notice(format_args!("warning: the pool {} does not exist on this host", config.pool.display()));
    }
    for (node, fence) in config.fence.iter().filter(|(_, fence)| !FenceAgent::is_installed(&fence.agent)) {
        let agent = fence.agent.display();
        notice(format_args!("warning: [fence.{node}]: {agent} is not installed on this host"));
    }
    Ok("agent")
}

fn check_certificate(config: Option<&TlsConfig>, fits: impl Fn(&Caller) -> bool) -> anyhow::Result<()> {
    let Some(config) = config else { return Ok(()) };
    let own = Tls::load(config).map_err(anyhow::Error::msg)?.own().caller;
    anyhow::ensure!(
        fits(&own),
        "{} is for {own}, not for this daemon; see csnap cert",
        config.cert.display()
    );
    Ok(())
}

pub fn local_access(config: &NodeConfig) -> anyhow::Result<LocalAccess> {
    let mut access = LocalAccess::default();
    let group = config.nbd_unix_group.as_ref().map(Account::gid).transpose();
    access.unix_group = group.map_err(anyhow::Error::msg).context("nbd_unix_group")?;
    let users: Result<_, _> = config.nbd_tcp_users.iter().flatten().map(Account::uid).collect();
    access.tcp_users = Some(users.map_err(anyhow::Error::msg).context("nbd_tcp_users")?);
    access.vhost_records = Some(config.state.join("vhost-user"));
    access.guest_records = Some(config.state.join("guests"));
    access.exits_when_fenced = true;
    Ok(access)
}
