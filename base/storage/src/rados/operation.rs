//! Operations on one object. RADOS performs all steps of an operation or none, and once only, however often librados resends it.
//!
//! Invariant: whatever librados writes to belongs to the completion, not to the future, which may be dropped at any time.

use std::collections::BTreeMap;
use std::ffi::{c_int, c_void};
use std::ptr::{null, null_mut};
use std::sync::Arc;

use bytes::Bytes;
use rustix::io::Errno;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::connection::Connection;
use super::ffi::{self, Handle, Librados, c_string, check};
use super::{Outcome, unless};

/// One step of a change. The first five are guards.
#[derive(Clone, Debug)]
pub(super) enum Step {
    /// Fails with `ENOENT` unless the object exists.
    Exists,
    /// Fails with `ERANGE` if the object has changed since [`Found::version`].
    Unchanged(u64),
    /// These three fail with `ECANCELED`. A missing key has the empty value.
    Equals(String, String),
    Above(String, String),
    Below(String, String),
    Create {
        is_exclusive: bool,
    },
    Write(u64, Bytes),
    AppendByte,
    Zero(u64, u64),
    Remove,
    Set(String, String),
    Unset(String),
}

/// What a change does in a pool that is full or over its quota.
#[derive(Clone, Copy, Debug)]
pub(super) enum WhenFull {
    /// It gets no answer. For data; see [`super::full`].
    Wait,
    /// It fails if it creates or lengthens an object. Otherwise it passes every limit, so it must not fill holes.
    Fail,
    /// It passes every limit. For the metadata that a full pool needs to start, fail over and delete.
    Proceed,
}

impl WhenFull {
    fn flags(self) -> c_int {
        match self {
            Self::Wait => 0,
            Self::Fail => ffi::OPERATION_FULL_TRY,
            Self::Proceed => ffi::OPERATION_FULL_TRY | ffi::OPERATION_FULL_FORCE,
        }
    }
}

/// Which keys to read.
#[derive(Clone, Copy, Debug)]
pub(super) enum Keys<'a> {
    None,
    These(&'a [&'a str]),
    /// As many as the OSD returns at once.
    Page {
        prefix: &'a str,
        after: &'a str,
    },
}

/// What an object held at one instant.
#[derive(Debug, Default)]
pub(super) struct Found {
    /// Short at the object's end.
    pub(super) data: Vec<u8>,
    pub(super) values: BTreeMap<String, String>,
    pub(super) has_more: bool,
    pub(super) version: u64,
}

/// An operation in flight.
struct Flight {
    librados: &'static Librados,
    read: Option<Handle>,
    data: Vec<u8>,
    read_bytes: usize,
    iterator: Handle,
    has_more: u8,
    /// The result of the step that reads keys.
    keys_result: c_int,
    tell: oneshot::Sender<Outcome<Found>>,
    completion: Option<Arc<Completion>>,
    _slot: OwnedSemaphorePermit,
}

/// A completion of librados. The flight and the [`Submitted`] share it, and the later of the two releases it.
struct Completion(&'static Librados, Handle);

// SAFETY: librados locks a completion itself.
unsafe impl Send for Completion {}
// SAFETY: as above.
unsafe impl Sync for Completion {}

impl Drop for Completion {
    fn drop(&mut self) {
        // SAFETY: this is the handle's last use.
        unsafe { (self.0.aio_release)(self.1) }
    }
}

/// An operation that librados has.
pub(super) struct Submitted {
    connection: &'static Connection,
    completion: Arc<Completion>,
    told: oneshot::Receiver<Outcome<Found>>,
    must_cancel_on_drop: bool,
}

impl Submitted {
    /// For an operation that may never be answered, and would keep its slot.
    pub(super) fn cancel_on_drop(mut self) -> Self {
        self.must_cancel_on_drop = true;
        self
    }

    /// May be dropped and called again, but returns only once.
    pub(super) async fn answer(&mut self) -> Outcome<Found> {
        let answer = (&mut self.told).await.expect("every flight ends with an answer");
        self.must_cancel_on_drop = false;
        answer
    }

    /// Makes librados forget the operation and answer `ECANCELED`, unless it is complete. A copy that was sent may still take effect.
    pub(super) fn cancel(&self) {
        // SAFETY: the completion is not released, and belongs to an operation of this I/O context.
        unsafe { (self.connection.librados.aio_cancel)(self.connection.io, self.completion.1) };
    }
}

impl Drop for Submitted {
    fn drop(&mut self) {
        if self.must_cancel_on_drop {
            self.cancel();
        }
    }
}

/// The objects of a pool, with a bound on the operations in flight.
#[derive(Clone)]
pub(super) struct Objects {
    pub(super) connection: &'static Connection,
    slots: Arc<Semaphore>,
}

impl Objects {
    pub(super) fn new(connection: &'static Connection, operations_max: usize) -> Self {
        Self { connection, slots: Arc::new(Semaphore::new(operations_max)) }
    }

    /// Changes names, headers and the like. They are small, and a full pool must still fail over and delete.
    pub(super) async fn change(&self, object: &str, steps: &[Step]) -> Outcome<()> {
        self.change_with(object, steps, WhenFull::Proceed).await
    }

    /// Takes something away from an object, if it exists.
    pub(super) async fn cut(&self, object: &str, step: Step) -> Outcome<()> {
        unless(Errno::NOENT, self.change_with(object, &[Step::Exists, step], WhenFull::Fail).await).map(drop)
    }

    pub(super) async fn change_with(&self, object: &str, steps: &[Step], when_full: WhenFull) -> Outcome<()> {
        self.submit_change(object, steps, when_full).await?.answer().await.map(drop)
    }

    pub(super) async fn submit_change(
        &self,
        object: &str,
        steps: &[Step],
        when_full: WhenFull,
    ) -> Outcome<Submitted> {
        let (Connection { librados, .. }, object) = (self.connection, c_string(object)?);
        // SAFETY: librados copies the steps and their data. Only the submission uses the operation.
        let submit = |_, completion| unsafe {
            let operation = (librados.create_write_op)();
            steps.iter().for_each(|step| add(librados, operation, step));
            let result = (librados.aio_write_op_operate)(
                operation,
                self.connection.io,
                completion,
                object.as_ptr(),
                null_mut(),
                when_full.flags(),
            );
            (librados.release_write_op)(operation);
            result
        };
        Ok(self.submit(0, submit).await)
    }

    /// Reads `len` bytes at `offset`, and keys. Fails with `ENOENT` if there is no such object.
    pub(super) async fn read(
        &self,
        object: &str,
        (offset, len): (u64, usize),
        keys: Keys<'_>,
    ) -> Outcome<Found> {
        let (Connection { librados, .. }, object) = (self.connection, c_string(object)?);
        let page = if let Keys::Page { prefix, after } = keys {
            Some((c_string(prefix)?, c_string(after)?))
        } else {
            None
        };
        // SAFETY: librados copies the keys. Every pointer that it keeps points into the flight, which lives until the completion.
        let submit = |flight: *mut Flight, completion| unsafe {
            let operation = (librados.create_read_op)();
            (*flight).read = Some(operation);
            let (iterator, result) = (&raw mut (*flight).iterator, &raw mut (*flight).keys_result);
            if let Some((prefix, after)) = &page {
                (librados.read_op_omap_get_vals2)(
                    operation,
                    after.as_ptr(),
                    prefix.as_ptr(),
                    u64::from(u32::MAX),
                    iterator,
                    &raw mut (*flight).has_more,
                    result,
                );
            } else if let Keys::These(keys) = keys {
                let (starts, lens): (Vec<_>, Vec<_>) =
                    keys.iter().map(|key| (key.as_ptr().cast(), key.len())).unzip();
                (librados.read_op_omap_get_vals_by_keys2)(
                    operation,
                    starts.as_ptr(),
                    keys.len(),
                    lens.as_ptr(),
                    iterator,
                    result,
                );
            }
            // A length of 0 would mean the whole object.
            if len > 0 {
                (librados.read_op_read)(
                    operation,
                    offset,
                    len,
                    (*flight).data.as_mut_ptr().cast(),
                    &raw mut (*flight).read_bytes,
                    null_mut(),
                );
            }
            (librados.aio_read_op_operate)(operation, self.connection.io, completion, object.as_ptr(), 0)
        };
        self.submit(len, submit).await.answer().await
    }

    /// `submit` must not touch the flight after it has passed the completion to librados.
    async fn submit(&self, len: usize, submit: impl FnOnce(*mut Flight, Handle) -> c_int) -> Submitted {
        let slot = Arc::clone(&self.slots).acquire_owned().await.expect("the semaphore is never closed");
        let (librados, (tell, told)) = (self.connection.librados, oneshot::channel());
        // SAFETY: exactly one of the callback and the failure below takes the flight back.
        unsafe {
            let flight = Flight {
                librados,
                read: None,
                data: vec![0; len],
                read_bytes: 0,
                iterator: null_mut(),
                has_more: 0,
                keys_result: 0,
                tell,
                completion: None,
                _slot: slot,
            };
            let (flight, mut completion) = (Box::into_raw(Box::new(flight)), null_mut());
            (librados.aio_create_completion2)(flight.cast(), Some(on_complete), &raw mut completion);
            let shared = Arc::new(Completion(librados, completion));
            (*flight).completion = Some(Arc::clone(&shared));
            let result = submit(flight, completion);
            if result < 0 {
                Box::from_raw(flight).end(completion, result);
            }
            Submitted { connection: self.connection, completion: shared, told, must_cancel_on_drop: false }
        }
    }
}

/// # Safety
/// `flight` is the argument that `completion` was created with.
unsafe extern "C" fn on_complete(completion: Handle, flight: *mut c_void) {
    // SAFETY: librados calls this once, when it has filled everything in.
    unsafe {
        let flight = Box::from_raw(flight.cast::<Flight>());
        let result = (flight.librados.aio_get_return_value)(completion);
        flight.end(completion, result);
    }
}

impl Flight {
    /// # Safety
    /// librados is done with the flight, and `completion` is its own.
    unsafe fn end(mut self, completion: Handle, result: c_int) {
        let librados = self.librados;
        // SAFETY: each handle is released once, after its last use.
        let (values, version) = unsafe {
            let found = (self.take_values(), (librados.aio_get_version)(completion));
            self.read.into_iter().for_each(|operation| (librados.release_read_op)(operation));
            found
        };
        self.data.truncate(self.read_bytes);
        let found = check(result).and(check(self.keys_result)).and(values).map(|values| Found {
            data: self.data,
            values,
            has_more: self.has_more != 0,
            version,
        });
        let _ = self.tell.send(found);
    }

    /// # Safety
    /// As [`Self::end`], and only once.
    unsafe fn take_values(&self) -> Outcome<BTreeMap<String, String>> {
        let mut pairs = Vec::new();
        if !self.iterator.is_null() {
            let (mut key, mut value, mut key_len, mut value_len) = (null_mut(), null_mut(), 0, 0);
            // SAFETY: a key and its value are valid until the iterator is closed.
            unsafe {
                while (self.librados.omap_get_next2)(
                    self.iterator,
                    &raw mut key,
                    &raw mut value,
                    &raw mut key_len,
                    &raw mut value_len,
                ) == 0
                    && !key.is_null()
                {
                    pairs.push((ffi::copy(key, key_len), ffi::copy(value, value_len)));
                }
                (self.librados.omap_get_end)(self.iterator);
            }
        }
        let text = |bytes| String::from_utf8(bytes).map_err(|_| Errno::UCLEAN);
        pairs.into_iter().map(|(key, value)| Ok((text(key)?, text(value)?))).collect()
    }
}

/// # Safety
/// `operation` is a write operation that has not been submitted.
unsafe fn add(librados: &Librados, operation: Handle, step: &Step) {
    let start = |text: &String| text.as_ptr().cast();
    // SAFETY: every pointer comes with its length, and is read only during the call.
    unsafe {
        let compare = |how, key: &String, value: &String| {
            (librados.write_op_omap_cmp2)(
                operation,
                start(key),
                how,
                start(value),
                key.len(),
                value.len(),
                null_mut(),
            )
        };
        match step {
            Step::Exists => (librados.write_op_assert_exists)(operation),
            Step::Unchanged(version) => (librados.write_op_assert_version)(operation, *version),
            Step::Equals(key, value) => compare(ffi::CMPXATTR_OP_EQ, key, value),
            Step::Above(key, value) => compare(ffi::CMPXATTR_OP_GT, key, value),
            Step::Below(key, value) => compare(ffi::CMPXATTR_OP_LT, key, value),
            Step::Create { is_exclusive } => {
                (librados.write_op_create)(operation, c_int::from(*is_exclusive), null())
            }
            Step::Write(offset, data) => {
                (librados.write_op_write)(operation, data.as_ptr().cast(), data.len(), *offset)
            }
            Step::AppendByte => (librados.write_op_append)(operation, c"".as_ptr(), 1),
            Step::Zero(offset, len) => (librados.write_op_zero)(operation, *offset, *len),
            Step::Remove => (librados.write_op_remove)(operation),
            Step::Set(key, value) => (librados.write_op_omap_set2)(
                operation,
                &start(key),
                &start(value),
                &key.len(),
                &value.len(),
                1,
            ),
            Step::Unset(key) => (librados.write_op_omap_rm_keys2)(operation, &start(key), &key.len(), 1),
        }
    }
}
