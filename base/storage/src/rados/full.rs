//! Data writes, which fail with ENOSPC in a full pool and never take an OSD past its limits.
//!
//! No flag of librados gives both. `FULL_TRY` skips the OSD's failsafe limit, and refuses only writes that lengthen an object, so writes
//! into the holes of sparse objects fill the device until the OSD aborts. Without a flag, Ceph protects itself but gives no answer:
//! librados holds the write back while the pool is full, and an OSD at its failsafe limit drops it.
//!
//! So data is written without a flag. A write that Ceph leaves unanswered is withdrawn, and then fails or is sent again.
//!
//! Invariant: a write cannot take effect after [`Objects::write_data`] has returned.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use rustix::io::Errno;

use super::file::Handle;
use super::operation::{Keys, Objects, Step, WhenFull};
use super::{Outcome, clock, unless};
use crate::BLOCK_BYTES;

/// Far longer than a write takes in a healthy Ceph. A write that is only slow costs one more small operation.
const SUSPECT_AFTER: Duration = Duration::from_secs(1);

/// Exists only during a test for space.
const TEST_OBJECT: &str = "space";

impl Objects {
    /// Writes to one object of `file`. Fails with `ENOENT` if the object `must_exist` and does not.
    pub(super) async fn write_data(
        &self,
        file: &Handle,
        object: &str,
        must_exist: bool,
        (offset, data): (u64, Bytes),
        note: Option<Step>,
    ) -> Outcome<()> {
        let (len, guarded) =
            (data.len(), Vec::from_iter([Step::Exists, Step::Write(offset, data)].into_iter().chain(note)));
        loop {
            if let Err(errno) = self.check_space().await {
                // Even a rewrite can fill an OSD: BlueStore writes to new blocks, and new data may compress worse than the old. Over a
                // quota, Ceph no longer says whether the OSDs are full too. The server rewrites little, and must update checksums to
                // free space.
                let may_rewrite = matches!(errno, Errno::DQUOT | Errno::NOSPC) && !file.is_data;
                if may_rewrite && self.is_allocated(object, offset, len).await? {
                    return self.change_with(object, &guarded, WhenFull::Fail).await;
                }
                return Err(errno);
            }
            if self.write_or_withdraw(object, &guarded[usize::from(!must_exist)..]).await? {
                return Ok(());
            }
            self.connection.may_be_full.store(true, Ordering::Relaxed);
        }
    }

    /// Fails with `ENOSPC` if the pool is full, and with `EDQUOT` if it is over its quota. Asks Ceph only after a write was withdrawn,
    /// and until there is space again.
    pub(super) async fn check_space(&self) -> Outcome<()> {
        if self.connection.may_be_full.load(Ordering::Relaxed) {
            // An append lengthens the object whatever other processes do to it.
            self.change_with(TEST_OBJECT, &[Step::AppendByte], WhenFull::Fail).await?;
            self.connection.may_be_full.store(false, Ordering::Relaxed);
            self.cut(TEST_OBJECT, Step::Remove).await?;
        }
        Ok(())
    }

    /// Whether every block of a range takes space already. librados has no sparse read in C, so a block of zeros counts as a hole.
    async fn is_allocated(&self, object: &str, offset: u64, len: usize) -> Outcome<bool> {
        let lead = usize::try_from(offset % BLOCK_BYTES as u64).expect("less than a block");
        let range = (offset - lead as u64, lead + len);
        let data = unless(Errno::NOENT, self.read(object, range, Keys::None).await)?.unwrap_or_default().data;
        Ok(data.len() == range.1 && data.chunks(BLOCK_BYTES).all(|block| block.iter().any(|byte| *byte != 0)))
    }

    /// Returns `false` if the write was withdrawn. It may have taken effect by then, but cannot do so later.
    async fn write_or_withdraw(&self, object: &str, steps: &[Step]) -> Outcome<bool> {
        let mut write = self.submit_change(object, steps, WhenFull::Wait).await?.cancel_on_drop();
        let overtaken = async {
            clock::sleep(SUSPECT_AFTER).await;
            self.barrier(object).await
        };
        tokio::select! {
            biased;
            outcome = write.answer() => return outcome.map(|_| true),
            _ = overtaken => write.cancel(),
        }
        match write.answer().await {
            // librados may have sent the write again since the first barrier.
            Err(Errno::CANCELED) => self.barrier(object).await.map(|()| false),
            outcome => outcome.map(|_| true),
        }
    }

    /// Returns when every write that this process has sent to the object is complete or dropped: an OSD performs one client's writes
    /// to one object in order. The barrier is a write that changes nothing, and that a full pool answers.
    async fn barrier(&self, object: &str) -> Outcome<()> {
        // Unanswered writes may hold every slot of `self`.
        Self::new(self.connection, 1).cut(object, Step::Unset("barrier".to_owned())).await
    }
}
