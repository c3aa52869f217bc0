//! Recognises a guest that connects again, or whose connection an earlier exporter has handed over.

use csnap_proto::binding::Standing;
use csnap_proto::message::owner::{Access, Consumer};
use csnap_proto::{Name, RECONNECT};

use super::{Guests, guest};
use crate::export::{Export, OpenError};
use crate::exporter::bindings::{Entry, Record};
use crate::exporter::lookup::{Found, Identity, Mode};
use crate::exporter::name::ExportName;
use crate::exporter::volume::VolumeExport;
use crate::shell::client::{Client, FrontEnd, Key, Ticket};
use crate::shell::dead_disk::DeadDisk;

impl Guests {
    /// The ticket of a guest that has a binding.
    pub(super) async fn welcome_back(&self, key: &Key) -> Result<Option<Ticket>, OpenError> {
        let known = self
            .bindings()
            .get(key, |entry| (entry.record.clone(), entry.is_connected(), entry.is_established));
        let Some((record, is_connected, true)) = known else {
            self.bindings().retain_disconnected(|_, _| true);
            return Ok(None);
        };
        // This may be no reconnection, but a wish for the disk that has the name now.
        let may_be_new = match (&key.0, Client::current().front_end) {
            _ if matches!(record.binding.standing(), Standing::Void(_)) => false,
            (Consumer::Anonymous, _) => true,
            (Consumer::Named(_), _) => is_connected || *record.binding.standing() == Standing::Lapsed,
            (Consumer::Process { .. }, front_end @ (FrontEnd::Nbd | FrontEnd::VhostUser)) => {
                // A disk that never reconnects can be unplugged while its exporter is down.
                let reconnects = match front_end {
                    FrontEnd::VhostUser => !record.has_stayed_away,
                    _ => key.1.ends_with(RECONNECT) || record.binding.disk.1.is_some(),
                };
                is_connected || !reconnects || *record.binding.standing() == Standing::Lapsed
            }
            _ => false,
        };
        if may_be_new
            && record.mode != Mode::Scratch
            && self
                .volumes
                .look_up(&record.target)
                .await
                .is_ok_and(|now| now.identity != record.binding.disk.into())
        {
            let otherwise = match key.0 {
                Consumer::Anonymous => format!(
                    "; if that guest has stopped, run csnap volume disown {} on that node",
                    self.disowned_as(&record).await
                ),
                Consumer::Named(_) => "; a new guest needs a new id".to_owned(),
                _ => String::new(),
            };
            let (name, guest) = (&record.target, &record.binding.owner);
            let why = format!(
                "{guest} has an earlier {name} under this export name; rename the present {name}, and each can be opened by its own name{otherwise}"
            );
            if !is_connected {
                self.bindings().update(key, |entry| entry.on_refused(&why));
            }
            return Err(OpenError::Busy(why));
        }
        let returned = self.bindings().update(key, |entry| match entry.record.binding.on_return() {
            Ok(()) => Ok(entry.ticket()),
            Err(_) => {
                let why = entry.refusal().unwrap_or_default();
                entry.on_refused(&why);
                Err(OpenError::Refused(why))
            }
        });
        returned.transpose().inspect_err(|_| Client::current().state().is_refused_for_good = true)
    }

    /// The name by which `csnap volume disown` finds a guest.
    async fn disowned_as(&self, Record { binding, target, .. }: &Record) -> Name {
        let now =
            self.volumes.name_of(binding.disk.into(), target).await.ok().filter(|_| binding.is_active());
        now.as_ref().unwrap_or(target).volume.clone()
    }

    /// What a QEMU gets in place of a disk that it has lost for good.
    pub(super) fn dead_disk(&self, key: &Key) -> Option<DeadDisk> {
        let program = &Client::current().program;
        if !matches!(key.0, Consumer::Process { .. }) || !(program.starts_with("qemu") || program == "kvm") {
            return None;
        }
        let lost =
            |entry: &Entry| entry.refusal().filter(|_| entry.is_established).zip(Some(entry.record.clone()));
        let (why, Record { binding, target, mode, size_bytes, .. }) = self.bindings().get(key, lost)??;
        let info = mode.shown(
            &target,
            Found { identity: binding.disk.into(), size_bytes, zeroes_fast: false }.describe(&target),
        );
        Some(DeadDisk { info, why })
    }

    /// The binding of a connection from before a handover. If the last exporter kept none, the guest gets one now.
    pub(super) async fn rebind(
        &self,
        guest: (Key, Access),
        export: &VolumeExport,
    ) -> Result<Ticket, OpenError> {
        let (disk, (consumer, name)) = (Identity::from(export.geometry()), &guest.0);
        let of_this_disk = |entry: &Entry| (entry.record.binding.disk == disk.into()).then(|| entry.ticket());
        // A connection to the default export is known by its volume's name.
        let known = [name.clone(), String::new()]
            .into_iter()
            .find_map(|name| self.bindings().get(&(consumer.clone(), name), of_this_disk)?);
        let mut ticket = match (known, name.parse()) {
            (Some(ticket), _) => ticket,
            (None, Ok(ExportName::Scratch(_))) => {
                let view = self.volumes.resolve(name).await?;
                self.bind(guest, disk, view).await?
            }
            (None, _) => self.bind(guest, disk, (export.target(), export.mode())).await?,
        };
        self.bindings().establish(&mut ticket, export.size_bytes(), false).map(|()| ticket)
    }

    /// The export name by which a new client would get what this client means by `name`.
    pub(super) async fn current_name(&self, name: &str) -> String {
        let record = guest(&Client::current(), name)
            .and_then(|(key, _)| self.bindings().get(&key, |entry| entry.record.clone()));
        let Some(Record { binding, target, mode, .. }) = record.filter(|record| record.mode != Mode::Scratch)
        else {
            return name.to_owned();
        };
        let now = self.volumes.name_of(binding.disk.into(), &target).await.unwrap_or(target);
        format!("{now}{}", mode.suffix())
    }
}
