//! The protocol has no export names, so each export needs a socket of its own, beside the NBD socket.
//!
//! A file in the node's state directory records each name, so that the socket is back after a crash or a reboot.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use csnap_proto::Name;
use csnap_transport::SOCKET_PATH_BYTES_MAX;
use csnap_transport::whole;
use tokio::net::UnixListener;
use tokio::task::JoinSet;
use tracing::warn;

use super::devices::Devices;
use crate::exporter::name::ExportName;

const SOCKETS_MAX: usize = 4096;
const RECENT: Duration = Duration::from_secs(600);
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

pub(in crate::exporter) struct DeviceSockets {
    pub(in crate::exporter) devices: Arc<Devices>,
    nbd_socket: PathBuf,
    group: Option<u32>,
    records: Option<PathBuf>,
    /// By export name, each with the task that accepts on it.
    listeners: BTreeMap<String, (Arc<UnixListener>, JoinSet<()>)>,
}

fn digest(name: &str) -> String {
    blake3::hash(name.as_bytes()).to_hex()[..16].to_owned()
}

impl DeviceSockets {
    /// `inherited` are the sockets of the exporter before. Nothing is touched until [`Self::accept`].
    pub(in crate::exporter) fn new(
        devices: Arc<Devices>,
        (nbd_socket, group): (PathBuf, Option<u32>),
        records: Option<PathBuf>,
        inherited: Vec<(String, UnixListener)>,
    ) -> Self {
        inherited.iter().for_each(|(name, listener)| devices.on_listening(name, listener));
        let listeners =
            inherited.into_iter().map(|(name, listener)| (name, (Arc::new(listener), JoinSet::new())));
        Self { devices, nbd_socket, group, records, listeners: listeners.collect() }
    }

    pub(in crate::exporter) fn listeners(&self) -> impl Iterator<Item = (&String, &UnixListener)> {
        self.listeners.iter().map(|(name, (listener, _))| (name, &**listener))
    }

    fn path(&self, name: &str) -> PathBuf {
        let plain = self.nbd_socket.with_file_name(format!("{name}.vhost"));
        if plain.as_os_str().len() <= SOCKET_PATH_BYTES_MAX {
            plain
        } else {
            plain.with_file_name(digest(name))
        }
    }

    /// Opens the recorded sockets, and starts to accept on all.
    pub(in crate::exporter) fn accept(&mut self) {
        let files = self.records.iter().flat_map(fs::read_dir).flatten().flatten();
        let mut names: Vec<String> = files
            .filter_map(|file| whole::text(file.path()).ok().filter(|name| file.file_name() == *digest(name)))
            .collect();
        names.extend(self.listeners.keys().cloned());
        for name in names {
            if let Err(error) = self.listen(&name) {
                warn!("cannot listen on {}: {error}", self.path(&name).display());
            }
        }
    }

    /// New connections wait in the kernel from now on.
    pub(in crate::exporter) async fn stop_accepting(&mut self) {
        for (_, task) in self.listeners.values_mut() {
            task.shutdown().await;
        }
    }

    /// Closes the sockets, and then the connections.
    pub(in crate::exporter) async fn stop(mut self) {
        self.stop_accepting().await;
        self.listeners.clear();
        self.devices.stop().await;
    }

    /// Makes the socket of an export, unless it exists. Returns its path.
    pub(in crate::exporter) fn add(&mut self, name: &str) -> anyhow::Result<PathBuf> {
        name.parse::<ExportName>().map_err(anyhow::Error::msg)?;
        let has_room = self.listeners.len() < SOCKETS_MAX || self.listeners.contains_key(name);
        ensure!(has_room, "a node has at most {SOCKETS_MAX} vhost-user sockets");
        let (path, records) =
            (self.path(name), self.records.clone().context("this exporter has no state directory")?);
        self.listen(name).with_context(|| format!("cannot listen on {}", path.display()))?;
        let record = || {
            fs::create_dir_all(&records)?;
            // An existing record has the same content.
            let mut file =
                File::options().write(true).create(true).truncate(false).open(records.join(digest(name)))?;
            file.write_all(name.as_bytes())?;
            file.sync_all()?;
            records.ancestors().take(2).try_for_each(|directory| File::open(directory)?.sync_all())
        };
        record().with_context(|| format!("cannot write to {}", records.display())).map(|()| path)
    }

    /// Removes the sockets of other volumes. A recent one may be of a volume that is newer than the list.
    pub(in crate::exporter) fn keep_only(&mut self, volumes: &BTreeSet<Name>) {
        let Some(records) = self.records.clone() else { return };
        for name in Vec::from_iter(self.listeners.keys().cloned()) {
            let (record, volume) =
                (records.join(digest(&name)), Name::new(name.split(['@', '+']).next().unwrap_or_default()));
            let age = || record.metadata().ok()?.modified().ok()?.elapsed().ok();
            if !volume.is_ok_and(|volume| volumes.contains(&volume)) && age() > Some(RECENT) {
                self.listeners.remove(&name);
                let _ = [self.path(&name), record].map(fs::remove_file);
            }
        }
    }

    fn listen(&mut self, name: &str) -> io::Result<()> {
        let path = self.path(name);
        if !self.listeners.contains_key(name) || !path.exists() {
            let listener = csnap_transport::unix::bind(&path)?;
            self.group.map_or(Ok(()), |group| csnap_transport::unix::open_to_group(&path, group))?;
            self.devices.on_listening(name, &listener);
            self.listeners.insert(name.to_owned(), (Arc::new(listener), JoinSet::new()));
        }
        let Some((listener, task)) = self.listeners.get_mut(name).filter(|(_, task)| task.is_empty()) else {
            return Ok(());
        };
        let (listener, devices, name) = (Arc::clone(listener), Arc::clone(&self.devices), name.to_owned());
        task.spawn(async move {
            loop {
                match listener.accept().await {
                    Ok((stream, _)) => devices.enter(stream, name.clone()),
                    Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
                }
            }
        });
        Ok(())
    }
}
