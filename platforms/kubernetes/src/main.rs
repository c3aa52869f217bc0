//! The Container Storage Interface (CSI) driver of csnap. One process serves the controller and the node.
//!
//! It keeps no state. Labels say which volumes and snapshots belong to Kubernetes, the host's device service keeps the kernel devices,
//! and the kernel knows the mounts. So every call can be repeated, and no I/O depends on this process.

mod csi;
mod driver;
mod error;
mod filesystem;
mod format;
mod groups;
mod grpc;
mod identity;
mod mounts;
mod node;
mod pools;
mod readers;
mod request;
mod snapshots;
mod trash;
mod volumes;

use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use clap::Parser;
use csnap::Cluster;
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};

use self::driver::Driver;

/// The Kubernetes (CSI) driver of csnap.
#[derive(Parser)]
#[command(version)]
struct Args {
    /// The socket to serve, such as unix:///csi/csi.sock.
    #[arg(long, value_parser = parse_endpoint)]
    endpoint: PathBuf,
    /// The name of this node in Kubernetes.
    #[arg(long, required_unless_present = "probe")]
    node_id: Option<String>,
    /// The directory with the sockets of this host's csnap node.
    #[arg(long, default_value = "/run/csnap")]
    dir: PathBuf,
    /// Do not serve, but fail unless a driver answers on the socket.
    #[arg(long)]
    probe: bool,
}

fn parse_endpoint(text: &str) -> Result<PathBuf, &'static str> {
    let path = Path::new(text.strip_prefix("unix://").or(text.strip_prefix("unix:")).unwrap_or(text));
    path.is_absolute().then(|| path.to_owned()).ok_or("expected unix:///ABSOLUTE/PATH")
}

#[tokio::main(worker_threads = 2)]
async fn main() {
    let args = Args::parse();
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).log_internal_errors(false).init();
    let served = serve(args).await.inspect_err(|error| tracing::error!("{error:#}"));
    // Without waiting for calls in progress, which their callers repeat.
    std::process::exit(served.is_err().into());
}

async fn serve(Args { endpoint, node_id, dir, probe }: Args) -> anyhow::Result<()> {
    let Some(node_id) = node_id.filter(|_| !probe) else {
        return grpc::probe(&endpoint)
            .await
            .with_context(|| format!("no driver answers on {}", endpoint.display()));
    };
    // The first process of a container ignores a signal that it has no handler for.
    let mut terminate = signal(SignalKind::terminate())?;
    let listener =
        listen(&endpoint).await.with_context(|| format!("cannot listen on {}", endpoint.display()))?;
    tracing::info!("listening on {}", endpoint.display());
    let driver = Driver::new(Cluster::new(dir), node_id);
    tokio::select! {
        served = grpc::serve(listener, driver.clone()) => Ok(served?),
        never = driver.sweep() => match never {},
        _ = terminate.recv() => Ok(()),
    }
}

async fn listen(path: &Path) -> anyhow::Result<UnixListener> {
    ensure!(UnixStream::connect(path).await.is_err(), "another driver is running");
    if path.symlink_metadata().is_ok_and(|stale| stale.file_type().is_socket()) {
        std::fs::remove_file(path)?;
    }
    let listener = UnixListener::bind(path)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}
