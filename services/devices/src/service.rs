//! `csnap devices`: the service that connects a node's kernel devices, and keeps each on a thread of its own.
//!
//! It has no state of its own. The kernel stores a [`Record`] with each device, and carries the I/O also while the service is down.
//!
//! Each device is a guest of its own to the exporter, by its [`Record::nonce`].

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::{Context, ensure};
use csnap::{Cluster, Name, Sharing, Target};
use csnap_admin::devices::{self, NEEDS_ROOT, Reply, Request};
use csnap_admin::{binary, code_of, fail, one_line, process};
use csnap_proto::VolumeId;
use csnap_transport::whole;
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};
use tokio::net::{UnixListener, UnixStream};
use tokio::process::Command;
use tokio::sync::OwnedMutexGuard;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::connected;
use super::keeper::{self, GIVEN_UP, Keeper, Owner, Trouble};
use super::kernel::{Device, Kept, Record};
use super::remote::Remote;
use super::shape::DeviceShape;
use super::stack::Stack;

const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// A detach waits this long for the volume to be free. It succeeds without a cluster too.
const RELEASED_WITHIN: Duration = Duration::from_secs(5);
const RELEASE_PAUSE: Duration = Duration::from_millis(20);

struct Service {
    cluster: Cluster,
    node: Name,
    /// A lock for each volume that is being attached.
    turns: Mutex<BTreeMap<VolumeId, Weak<tokio::sync::Mutex<()>>>>,
    /// By [`Record::nonce`].
    troubles: Mutex<BTreeMap<u64, Trouble>>,
}

/// Serves the node whose agent has this socket.
pub fn run(node: Name, agent_sock: &Path) -> anyhow::Result<()> {
    let socket = std::path::absolute(agent_sock.with_file_name(devices::SOCKET))?;
    let dir = socket.parent().context("agent_sock has no directory")?;
    process::block_on(async {
        let listener =
            listen(&socket).await.with_context(|| format!("cannot listen on {}", socket.display()))?;
        let service = Arc::new(Service {
            cluster: Cluster::new(dir),
            node,
            turns: Mutex::default(),
            troubles: Mutex::default(),
        });
        for (device, record) in service.devices()? {
            service.keep(Keeper::adopt(device, &record)?, &record);
            info!("adopted {} of {}", device.path().display(), record.target);
        }
        tokio::select! {
            () = process::ready_until(process::shutdown()?) => Ok(()),
            () = binary::replaced() => Ok(()),
            never = service.accept(listener) => match never {},
        }
    })
}

async fn listen(socket: &Path) -> anyhow::Result<UnixListener> {
    if UnixStream::connect(socket).await.is_ok() {
        fail!(Busy, "another csnap devices is running");
    }
    // By a rename, because a command that finds no file starts a background process instead.
    let new = socket.with_extension("new");
    let _ = std::fs::remove_file(&new);
    let listener = csnap_transport::unix::bind(&new)?;
    // The agent's user owns the directory, and has file systems synced. That user could put a link in the socket's place.
    let agent = socket.parent().context("the socket has no directory")?.metadata()?.uid();
    std::os::unix::fs::lchown(&new, Some(agent), None)?;
    std::fs::rename(new, socket)?;
    Ok(listener)
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

impl Service {
    fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    fn devices(&self) -> anyhow::Result<Vec<(Device, Record)>> {
        let own = |(device, kept)| match kept {
            Kept::ByService(record) if record.dir == self.cluster().dir() => Some((device, *record)),
            _ => None,
        };
        Ok(Device::all()?.into_iter().filter_map(own).collect())
    }

    async fn turn(&self, volume: VolumeId) -> OwnedMutexGuard<()> {
        let turn = {
            let mut turns = locked(&self.turns);
            turns.retain(|_, turn| turn.strong_count() > 0);
            let turn = turns.get(&volume).and_then(Weak::upgrade).unwrap_or_default();
            turns.insert(volume, Arc::downgrade(&turn));
            turn
        };
        turn.lock_owned().await
    }

    async fn accept(self: &Arc<Self>, listener: UnixListener) -> Infallible {
        loop {
            let Ok((mut stream, _)) = listener.accept().await else {
                sleep(RETRY_PAUSE).await;
                continue;
            };
            let service = Arc::clone(self);
            // A request is completed even if its caller leaves.
            tokio::spawn(async move {
                let reply: Reply<Value> =
                    service.answer(&mut stream).await.map_err(|error| (code_of(&error), one_line(&error)));
                devices::send(&mut stream, &reply).await
            });
        }
    }

    async fn answer(self: &Arc<Self>, stream: &mut UnixStream) -> anyhow::Result<Value> {
        let uid = stream.peer_cred()?.uid();
        if uid != 0 && uid != self.cluster().dir().metadata()?.uid() {
            fail!(Denied, "{NEEDS_ROOT}");
        }
        Ok(match devices::receive(stream).await.context("the request is invalid, or of a newer release")? {
            Request::Sync { volume } => json!(self.sync(volume).await?),
            _ if uid != 0 => fail!(Denied, "{NEEDS_ROOT}"),
            Request::Attach { target, sharing, path, block_bytes, connections } => {
                let shape = DeviceShape { block_size: block_bytes, connections };
                json!(self.describe(Box::pin(self.attach(target, sharing, path, shape)).await?))
            }
            Request::Detach { path, target } => self.detach(&path, &target).await.map(|()| Value::Null)?,
            Request::List => self.devices()?.into_iter().map(|device| json!(self.describe(device))).collect(),
        })
    }

    /// In another process, because a thread that waits for a device would keep this one from exiting, and so from reconnecting it.
    async fn sync(&self, volume: VolumeId) -> anyhow::Result<bool> {
        let mut points = Vec::new();
        for (device, record) in
            self.devices()?.into_iter().filter(|(_, it)| it.export.volume() == Some(volume))
        {
            if let Some(trouble) = locked(&self.troubles).get(&record.nonce) {
                fail!(Unavailable, "{}: {trouble}", device.path().display());
            }
            points.extend(spawn_blocking(move || Stack::on(device).file_systems()).await?);
        }
        if points.is_empty() {
            return Ok(false);
        }
        let synced = whole::output(Command::new("sync").args(["--file-system", "--"]).args(points)).await?;
        ensure!(synced.status.success(), "{}", String::from_utf8_lossy(&synced.stderr).trim());
        Ok(true)
    }

    fn describe(&self, (device, record): (Device, Record)) -> csnap::Device {
        let trouble = locked(&self.troubles).get(&record.nonce).map(Trouble::to_string);
        csnap::Device::new(&device.path(), record.target, device.size_bytes(), trouble)
    }

    async fn id_of(&self, name: &Name) -> anyhow::Result<VolumeId> {
        VolumeId::from_file_name(&self.cluster().volume(name).await?.id).context("the volume's id is invalid")
    }

    async fn attach(
        self: &Arc<Self>,
        target: Target,
        sharing: Sharing,
        path: Option<PathBuf>,
        shape: DeviceShape,
    ) -> anyhow::Result<(Device, Record)> {
        let wanted = path.as_deref().map(Device::at).transpose()?;
        let id = self.id_of(&target.volume).await?;
        let _turn = self.turn(id).await;
        let uri = self.cluster().nbd_uris(&target, sharing).await?.swap_remove(0);
        let remote: Remote = uri.parse().map_err(anyhow::Error::msg)?;
        let volume = target.snapshot.is_none().then_some(id);
        for (device, record) in self.devices()? {
            if record.target == target || volume.is_some() && record.export.volume() == volume {
                if sharing == Sharing::Movable && self.remove_if_left_behind(device, &record, &uri).await? {
                    continue;
                }
                self.check_serves(device, &record, &remote)?;
                if wanted.is_none_or(|wanted| wanted == device) {
                    let has = record.export.clone();
                    spawn_blocking(move || connected::check_and_follow(device, &has, &remote, shape))
                        .await??;
                    return Ok((device, record));
                }
            }
        }
        keeper::check_free(wanted)?;
        let nonce = getrandom::u64().map_err(anyhow::Error::msg)?;
        let remote = remote.for_device(Some(nonce));
        let (sockets, export) =
            spawn_blocking(move || keeper::connect_all(&remote, shape.connections)).await??;
        if export.volume() != volume {
            fail!(Busy, "{target} was replaced by another volume meanwhile; try again");
        }
        let dir = self.cluster().dir().to_owned();
        let record = Record {
            dir,
            target,
            uri,
            shape,
            export: export.identifying(),
            nonce,
            since_micros: csnap_transport::os::now().0,
        };
        let kept = Kept::ByService(Box::new(record.clone()));
        let keeper =
            spawn_blocking(move || Keeper::connect(wanted, &kept, shape, (sockets, export))).await??;
        let device = keeper.device;
        self.keep(keeper, &record);
        info!("attached {} as {}", record.target, device.path().display());
        Ok((device, record))
    }

    /// Disconnects a movable device whose guest has migrated away, unless a process has it open. Such a device only fails.
    async fn remove_if_left_behind(
        &self,
        device: Device,
        record: &Record,
        uri: &str,
    ) -> anyhow::Result<bool> {
        let owners = self.cluster().volume(&record.target.volume).await.map(|volume| volume.owners);
        let is_left = record.uri == uri
            && owners.is_ok_and(|all| !all.iter().any(|it| it.is_device_with(record.nonce)));
        let is_removed = is_left && spawn_blocking(move || connected::disconnect(device)).await?.is_ok();
        if is_removed {
            locked(&self.troubles).remove(&record.nonce);
        }
        Ok(is_removed)
    }

    /// Refuses unless an existing device is connected under the same name, and has not lost its volume.
    fn check_serves(&self, device: Device, record: &Record, remote: &Remote) -> anyhow::Result<()> {
        let path = device.path();
        if record.uri != remote.uri() {
            fail!(Busy, "{} is already connected to {}; detach it first", path.display(), record.uri);
        }
        if locked(&self.troubles).get(&record.nonce) == Some(&Trouble::GivenUp) {
            fail!(Busy, "{}: {GIVEN_UP}", path.display());
        }
        Ok(())
    }

    fn keep(self: &Arc<Self>, keeper: Keeper, record: &Record) {
        let owner = KeptByService { service: Arc::clone(self), record: record.clone() };
        std::thread::spawn(move || keeper.stay(&owner));
    }

    async fn detach(&self, path: &Path, target: &Target) -> anyhow::Result<()> {
        let is_it = |(device, record): &(Device, Record)| device.path() == path && record.target == *target;
        let Some((device, record)) = self.devices()?.into_iter().find(is_it) else {
            fail!(NotFound, "{} is not connected to {target}", path.display());
        };
        spawn_blocking(move || connected::disconnect(device)).await??;
        locked(&self.troubles).remove(&record.nonce);
        info!("detached {target} from {}", path.display());
        // Otherwise the exporter does it later.
        let _ = timeout(RELEASED_WITHIN, self.wait_until_released(&record)).await;
        Ok(())
    }

    async fn wait_until_released(&self, record: &Record) -> anyhow::Result<()> {
        let Target { volume, snapshot } = &record.target;
        if record.uri.parse().is_ok_and(|remote: Remote| remote.export != record.target.to_string()) {
            return Ok(());
        }
        let is_ours = |by: &csnap::Attachment| by.node == self.node && by.snapshot == *snapshot;
        while self.cluster().volume(volume).await?.attachments.iter().any(is_ours) {
            sleep(RELEASE_PAUSE).await;
        }
        Ok(())
    }
}

struct KeptByService {
    service: Arc<Service>,
    record: Record,
}

impl Owner for KeptByService {
    fn report(&self, trouble: Option<Trouble>) {
        let (mut troubles, Record { target, nonce, .. }) = (locked(&self.service.troubles), &self.record);
        match trouble {
            None if troubles.remove(nonce).is_some() => info!("reconnected the device of {target}"),
            Some(trouble) if troubles.get(nonce) != Some(&trouble) => {
                warn!("the device of {target}: {trouble}");
                troubles.insert(*nonce, trouble);
            }
            _ => {}
        }
    }
}
