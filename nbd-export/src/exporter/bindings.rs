//! Runs the node's [`GuestTable`] behind a lock, and carries out its effects: it writes the [`files`], and expels connections.

mod files;
mod permit;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use csnap_client::{ClientConfig, Reactor, RequestError, Sharing, Volume};
use csnap_nbd::export::OpenError;
use csnap_nbd::shell::client::{Connections, Ticket, is_running};
use csnap_proto::Target;
use csnap_proto::binding::{Parting, Standing};
use csnap_proto::message::label::ObjectId;
use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::message::owner::{Access, OwnerRequest};
use csnap_transport::os;
use csnap_transport::socket_table::is_unix_socket_open;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};
use tracing::warn;

pub(super) use self::files::Files;
pub(super) use self::permit::{Announcer, Permit};
use crate::guests::{ConnectionId, Effect, GuestTable, Key, Record};

#[derive(Debug)]
pub(super) struct Bindings {
    state: Mutex<State>,
    files: OnceLock<Files>,
    announcer: Announcer,
    /// The server's record of the node's owners may be out of date.
    pub(super) changed: Notify,
}

#[derive(Debug)]
struct State {
    table: GuestTable,
    /// Becomes true when the connection must be dropped.
    expel: BTreeMap<ConnectionId, watch::Sender<bool>>,
}

impl Bindings {
    pub(super) fn new(client: &ClientConfig, announcer: Announcer) -> Self {
        let table = GuestTable::new(client.node.clone(), client.instance);
        let state = Mutex::new(State { table, expel: BTreeMap::new() });
        Self { state, files: OnceLock::new(), announcer, changed: Notify::new() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn files(&self) -> &Files {
        self.files.get().expect("a table without files stays empty")
    }

    /// To be called when no other exporter changes the files any more.
    pub(super) fn load(&self, files: Files) {
        let records = self.files.get_or_init(|| files).load();
        self.step(|table| table.load(records, os::now()));
    }

    /// Asks or changes the table, and carries out the effects before anyone else can see the change.
    pub(super) fn step<T>(&self, step: impl FnOnce(&mut GuestTable) -> T) -> T {
        let mut state = self.state();
        let result = step(&mut state.table);
        self.carry_out(&mut state);
        result
    }

    fn carry_out(&self, state: &mut State) {
        for effect in state.table.take_effects() {
            match effect {
                Effect::Save(record) => self.save(&record),
                Effect::Remove(key) => self.files().remove(&key),
                Effect::Expel(connection) => {
                    state.expel.entry(connection).or_default().send_replace(true);
                }
                Effect::Warn(why) => warn!("{why}"),
                Effect::Reconcile => self.changed.notify_one(),
            }
        }
    }

    /// If a void binding cannot be written, its client is still refused.
    fn save(&self, record: &Record) {
        if let Err(error) = self.files().save(record) {
            warn!("cannot write {}: {error}", self.files().path(&record.key()).display());
            if matches!(record.binding.standing(), Standing::Void(_)) {
                self.files().invalidate(&record.key());
            }
        }
    }

    /// Keeps a connection in the table until the result is dropped.
    pub(super) fn ticket(self: &Arc<Self>, connection: ConnectionId) -> Ticket {
        let is_expelled = self.state().expel.entry(connection).or_default().subscribe();
        Ticket { connection, is_expelled, table: Arc::clone(self) as _ }
    }

    /// Refuses a guest whose file exists, but could not be loaded.
    pub(super) fn check_undamaged(&self, key: &Key) -> Result<(), OpenError> {
        if self.step(|table| table.record(key).is_some() || !self.files().exists(key)) {
            return Ok(());
        }
        Err(OpenError::Refused(format!(
            "the record of this guest's disk is damaged; stop the guest, and remove {}",
            self.files().path(key).display()
        )))
    }

    /// The guest is about to get its disk.
    pub(super) fn establish(&self, ticket: &Ticket, size_bytes: u64, is_new: bool) -> Result<(), OpenError> {
        let (mut state, id) = (self.state(), ticket.connection);
        let sockets = open_sockets(&state.table, id);
        let unsaved = state.table.prepare(id, size_bytes, is_new, sockets);
        let saved = unsaved.map_or(Ok(()), |record| {
            self.files().save(&record).map_err(|error| {
                OpenError::Refused(format!(
                    "cannot write {}: {error}",
                    self.files().path(&record.key()).display()
                ))
            })
        });
        state.table.establish(id, saved.is_ok());
        self.carry_out(&mut state);
        saved
    }

    /// A client has ended its connection. Returns what to tell the server.
    pub(super) fn part(&self, ticket: &Ticket, parting: Parting) -> Option<OwnerRequest> {
        self.step(|table| table.part(ticket.connection, parting, open_sockets(table, ticket.connection)))
    }

    /// Forgets the disconnected guests that have exited.
    pub(super) fn sweep(&self) {
        self.step(|table| {
            let seen = table
                .disconnected()
                .filter_map(|consumer| Some((consumer.clone(), is_running(consumer)?)))
                .collect();
            table.sweep(os::now(), &seen);
        });
    }

    /// Attaches a disk. Where the pool records owners, a volume is attached by id, and only if all its guests here are owners.
    pub(super) async fn attach(
        &self,
        reactor: &Reactor,
        config: ClientConfig,
        (disk, target): (ObjectId, Target),
        is_handshake: bool,
    ) -> Result<Arc<Volume>, RequestError> {
        let access = match config.sharing {
            Sharing::Alone => Access::Exclusive,
            Sharing::InTurn => Access::Movable,
            Sharing::Multi => Access::Multi,
        };
        if disk.1.is_some() {
            return Volume::open_on(reactor, config, target).await;
        }
        let request = self.step(|table| table.attach_request(disk.0, access, is_handshake));
        let volume = Volume::open_as(reactor, config, target, request.clone()).await?;
        if self.step(|table| table.covers_all_guests(&request)) {
            return Ok(volume);
        }
        volume.release().await?;
        Err(RequestError::Refused(Refusal::new(RefusalKind::Busy, "another guest has just connected")))
    }
}

impl Connections for Bindings {
    fn expect_reconnection(&self, connection: ConnectionId) {
        self.step(|table| table.expect_reconnection(connection));
    }

    fn forget(&self, connection: ConnectionId) {
        let mut state = self.state();
        state.table.forget(connection);
        state.expel.remove(&connection);
    }
}

fn open_sockets(table: &GuestTable, connection: ConnectionId) -> BTreeSet<u32> {
    table.sockets_of(connection).into_iter().filter(|socket| is_unix_socket_open(*socket)).collect()
}
