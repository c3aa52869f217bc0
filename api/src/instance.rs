//! Instance ids, by which the server tells one client process from another.
//!
//! The server lets an instance open a volume that the same instance is importing or rolling back. So two concurrent operations must not
//! share an id. The agent remembers each id until the process exits, so a long-running program must not draw one for each operation.
//!
//! Invariant: an id is reused only after the server has ended the session that had it, or has refused that session.

use std::sync::OnceLock;
use std::time::Duration;

use csnap_client::Operator;
use csnap_proto::InstanceId;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use csnap_transport::os::draw;

/// By then the server has ended an absent operator's session itself.
const END_WITHIN: Duration = Duration::from_secs(600);

static IDLE: Mutex<Vec<InstanceId>> = Mutex::new(Vec::new());

/// The id of every open [`Disk`](crate::Disk) of this process. No operation uses it.
pub(crate) fn of_disks() -> anyhow::Result<InstanceId> {
    static ID: OnceLock<InstanceId> = OnceLock::new();
    let drawn = InstanceId(draw());
    Ok(*ID.get_or_init(|| drawn))
}

/// An operator's session with an id of its own. Dropping it ends the session in the background.
pub(crate) struct Instance {
    pub(crate) id: InstanceId,
    /// `None` once the session is ending.
    operator: Option<Operator>,
    /// Whether a server may know the session.
    is_used: bool,
}

impl Instance {
    pub(crate) fn new(operator: impl FnOnce(InstanceId) -> anyhow::Result<Operator>) -> anyhow::Result<Self> {
        let idle = IDLE.lock().pop();
        let id = idle.unwrap_or_else(|| InstanceId(draw()));
        Ok(Self { id, operator: Some(operator(id)?), is_used: false })
    }

    pub(crate) fn operator(&mut self) -> &mut Operator {
        self.is_used = true;
        self.operator.as_mut().expect("a session is not used after its end")
    }

    /// Returns the task that ends the session, if one is needed.
    pub(crate) fn end(&mut self) -> Option<JoinHandle<()>> {
        let (operator, id) = (self.operator.take()?, self.id);
        let recycle = move || IDLE.lock().push(id);
        if !self.is_used {
            recycle();
            return None;
        }
        Some(Handle::try_current().ok()?.spawn(async move {
            if tokio::time::timeout(END_WITHIN, operator.end()).await.is_ok() {
                recycle();
            }
        }))
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        self.end();
    }
}
