//! A process's session with Ceph, for one pool. It is never closed or renewed: a process that was fenced must stay fenced.

use std::collections::BTreeMap;
use std::ffi::CStr;
use std::ptr::{null, null_mut};
use std::sync::atomic::AtomicBool;
use std::sync::mpsc;

use rustix::io::Errno;
use tokio::sync::{Mutex, oneshot};

use super::ffi::{Handle, Librados, c_string, check, librados};
use super::{Address, Outcome, clock, explained, fence, news, space, unless};
use crate::handles::OpenFiles;

/// Applied after Ceph's own configuration.
const SETTINGS: [(&CStr, &CStr); 5] = [
    // A write that timed out could still land.
    (c"rados_osd_op_timeout", c"0"),
    (c"rados_mon_op_timeout", c"10"),
    (c"client_mount_timeout", c"10"),
    // At these limits librados blocks the submitting thread. Each storage bounds its own operations instead.
    (c"objecter_inflight_ops", c"0"),
    (c"objecter_inflight_op_bytes", c"0"),
];

/// Every read goes to the primary OSD. A replica may lack a write that another process has completed, and a read there does not make
/// the primary learn of a fence. A librados without this option always reads from the primary.
const READ_FROM_PRIMARY: (&CStr, &CStr) = (c"rados_replica_read_policy", c"default");

type Job = Box<dyn FnOnce() + Send>;

/// See the module.
pub(super) struct Connection {
    pub(super) librados: &'static Librados,
    cluster: Handle,
    pub(super) io: Handle,
    pub(super) address: Address,
    /// This session, as the blocklist names it.
    pub(super) own: String,
    /// For the thread that makes the calls to the monitors, which block.
    jobs: mpsc::Sender<Job>,
    pub(super) files: OpenFiles,
    pub(super) registered: fence::Registered,
    pub(super) news: news::News,
    pub(super) space: space::Space,
    /// A write was withdrawn, and no test has found space since.
    pub(super) may_be_full: AtomicBool,
}

// SAFETY: librados locks its cluster handles and I/O contexts itself, and nothing changes their settings after `connect`.
unsafe impl Send for Connection {}
// SAFETY: as above.
unsafe impl Sync for Connection {}

impl Connection {
    /// The process's connection for this pool, made at the first call.
    pub(super) async fn to(address: &Address) -> crate::Result<&'static Self> {
        static ALL: Mutex<BTreeMap<Address, &'static Connection>> = Mutex::const_new(BTreeMap::new());
        let mut all = ALL.lock().await;
        if let Some(connection) = all.get(address) {
            return Ok(connection);
        }
        let ((tell, told), (jobs, queue), wanted) =
            (oneshot::channel(), mpsc::channel::<Job>(), address.clone());
        let thread = std::thread::Builder::new().name("csnap-rados".into()).spawn(move || {
            let _ = tell.send(Self::connect(wanted, jobs));
            queue.into_iter().for_each(|job| job());
        });
        let no_thread =
            |error| explained("Ceph", "connect", Errno::AGAIN, format!("cannot start a thread: {error}"));
        thread.map_err(no_thread)?;
        let connected = told.await.expect("the thread answers");
        let connection = connected.map_err(|(errno, why)| explained("Ceph", "connect", errno, why))?;
        if all.is_empty() {
            clock::start().map_err(no_thread)?;
        }
        Ok(*all.entry(address.clone()).or_insert(Box::leak(Box::new(connection))))
    }

    /// The error has a text for people.
    fn connect(address: Address, jobs: mpsc::Sender<Job>) -> Result<Self, (Errno, String)> {
        let librados = librados().map_err(|why| (Errno::LIBACC, why))?;
        let user = address.client_name(&std::env::var("CEPH_ARGS").unwrap_or_default());
        let text = |text: &str| c_string(text).expect("names and variables have no NUL");
        let (mut cluster, mut io, mut own) = (null_mut(), null_mut(), null_mut());
        // SAFETY: the calls are in the order that the header asks for, with strings that outlive them.
        unsafe {
            check((librados.create2)(&raw mut cluster, null(), text(&user).as_ptr(), 0))
                .map_err(|errno| (errno, format!("{user} is not a valid user")))?;
            // Without a file, `CEPH_ARGS` or DNS may still name the monitors.
            let has_file = check((librados.conf_read_file)(cluster, null())).is_ok();
            let mut connect = || {
                check((librados.conf_parse_env)(cluster, null()))
                    .map_err(|errno| (errno, "CEPH_ARGS is not valid".to_owned()))?;
                for (key, value) in SETTINGS {
                    check((librados.conf_set)(cluster, key.as_ptr(), value.as_ptr()))
                        .map_err(|errno| (errno, format!("librados refuses {key:?}")))?;
                }
                let (key, value) = READ_FROM_PRIMARY;
                unless(Errno::NOENT, check((librados.conf_set)(cluster, key.as_ptr(), value.as_ptr())))
                    .map_err(|errno| (errno, format!("librados refuses {key:?}")))?;
                check((librados.connect)(cluster))
                    .map_err(|errno| (errno, why_not_connected(errno, &user, has_file)))?;
                let no_pool = |errno| {
                    (
                        errno,
                        format!(
                            "Ceph has no pool {0}; create it with ceph osd pool create {0}",
                            address.ceph_pool
                        ),
                    )
                };
                check((librados.ioctx_create)(cluster, text(&address.ceph_pool).as_ptr(), &raw mut io))
                    .map_err(no_pool)?;
                check((librados.getaddrs)(cluster, &raw mut own))
                    .map_err(|errno| (errno, "librados does not know its address".to_owned()))
            };
            connect().inspect_err(|_| (librados.shutdown)(cluster))?;
            (librados.ioctx_set_namespace)(io, text(&address.namespace).as_ptr());
            let own = String::from_utf8_lossy(&librados.take_buffer(own, CStr::from_ptr(own).count_bytes()))
                .into_owned();
            let (files, registered, news, space, may_be_full) = Default::default();
            Ok(Self {
                librados,
                cluster,
                io,
                address,
                own,
                jobs,
                files,
                registered,
                news,
                space,
                may_be_full,
            })
        }
    }

    /// Queues a call that blocks for the connection's own thread.
    pub(super) fn spawn(&self, job: impl FnOnce() + Send + 'static) {
        self.jobs.send(Box::new(job)).expect("the thread lives as long as the connection");
    }

    /// Runs a call that blocks on the connection's own thread.
    pub(super) async fn blocking<T: Send + 'static>(
        &'static self,
        call: impl FnOnce(&'static Self) -> T + Send + 'static,
    ) -> T {
        let (tell, told) = oneshot::channel();
        let job = move || {
            if !tell.is_closed() {
                let _ = tell.send(call(self));
            }
        };
        self.spawn(job);
        told.await.expect("the thread runs every job that is waited for")
    }

    /// Returns when this process has an OSD map at least as new as the monitors had at the call. Waits while they are away.
    pub(super) async fn wait_for_latest_map(&'static self) -> Outcome<()> {
        loop {
            // SAFETY: the handle is connected.
            match self
                .blocking(|this| check(unsafe { (this.librados.wait_for_latest_osdmap)(this.cluster) }))
                .await
            {
                Err(Errno::TIMEDOUT | Errno::AGAIN) => {}
                outcome => return outcome,
            }
        }
    }

    /// Succeeds, but changes nothing, if the client has an entry already.
    pub(super) async fn add_to_blocklist(&'static self, client: &str, seconds: u32) -> Outcome<()> {
        let client = c_string(client)?;
        // SAFETY: the handle is connected, and the string outlives the call.
        self.blocking(move |this| {
            check(unsafe { (this.librados.blocklist_add)(this.cluster, client.as_ptr(), seconds) })
        })
        .await
    }

    /// Sends a command in JSON, and returns its output. Blocks.
    pub(super) fn ask_monitors(&self, command: &str) -> Outcome<String> {
        let (command, mut output, mut len) = (c_string(command)?, null_mut(), 0);
        // SAFETY: the handle is connected, and the header allows null for the input and the status text.
        unsafe {
            let result = (self.librados.mon_command)(
                self.cluster,
                &command.as_ptr(),
                1,
                null(),
                0,
                &raw mut output,
                &raw mut len,
                null_mut(),
                null_mut(),
            );
            let output = self.librados.take_buffer(output, len);
            check(result).map(|()| String::from_utf8_lossy(&output).into_owned())
        }
    }
}

fn why_not_connected(errno: Errno, user: &str, has_file: bool) -> String {
    match errno {
        Errno::TIMEDOUT => "no Ceph monitor answers; check mon_host in ceph.conf, and ceph status".to_owned(),
        _ if !has_file => {
            "cannot read Ceph's configuration; install /etc/ceph/ceph.conf, or set CEPH_CONF".to_owned()
        }
        Errno::NOENT | Errno::ACCESS | Errno::PERM | Errno::OPNOTSUPP => {
            format!(
                "cannot authenticate as {user}; check that its keyring is valid and readable, or name another user as rados://USER@CEPH_POOL/NAME"
            )
        }
        _ => format!("Ceph does not accept {user}; check ceph.conf and the keyring"),
    }
}
