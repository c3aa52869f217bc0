//! Tests what csnap needs of a Ceph pool and of its user.

use bytes::Bytes;
use rustix::io::Errno;

use super::operation::Step;
use super::{Outcome, RadosStorage, encode, error, fence, news};
use crate::posix::probe::{Report, Row, Verdict};
use crate::{Result, Storage};

/// An address that no client has: the first of the range for documentation.
const NOBODY: &str = "192.0.2.0:0/1";

impl RadosStorage {
    /// Tests every property, on a temporary object.
    ///
    /// # Errors
    /// If the tests could not run, as in a full pool.
    pub async fn report(&self) -> Result<Report> {
        let object = format!("probe.{}", encode(getrandom::u64().unwrap_or_default()));
        let guards = self.has_guards(&object).await;
        let _ = self.objects.change(&object, &[Step::Remove]).await;
        let guards = match guards {
            Ok(true) => Verdict::Works,
            Ok(false) | Err(Errno::OPNOTSUPP) => {
                Verdict::Fatal("use a replicated Ceph pool; an erasure-coded one has no omap".to_owned())
            }
            Err(errno) => return Err(error(&object, "probe", errno)),
        };
        let add_and_read = async {
            self.objects.connection.add_to_blocklist(NOBODY, 1).await?;
            self.objects.connection.seconds_blocklisted(NOBODY).await
        };
        let blocklist = match add_and_read.await {
            Ok(_) => Verdict::Works,
            Err(Errno::ACCESS | Errno::PERM | Errno::INVAL) => {
                Verdict::Fatal("give the Ceph user the monitor capability 'profile rbd'".to_owned())
            }
            Err(errno) => return Err(error("blocklist", "probe", errno)),
        };
        let rows = vec![
            Row { property: "guarded writes", verdict: guards },
            Row { property: "blocklisting", verdict: blocklist },
        ];
        Ok(Report::of_driver("rados", rows, self.capabilities()))
    }

    async fn has_guards(&self, object: &str) -> Outcome<bool> {
        let claim = [
            Step::Write(0, Bytes::from_static(b"probe")),
            Step::Equals("key".to_owned(), String::new()),
            Step::Set("key".to_owned(), "set".to_owned()),
        ];
        self.objects.change(object, &claim).await?;
        Ok(self.objects.change(object, &claim).await == Err(Errno::CANCELED))
    }

    /// Creates the objects that a new pool needs besides its files, while there is space for them.
    ///
    /// # Errors
    /// If Ceph refuses.
    pub async fn prepare(&self) -> Result<()> {
        for object in [fence::OBJECT, news::OBJECT.to_str().expect("ASCII")] {
            self.objects
                .change(object, &[Step::Create { is_exclusive: false }])
                .await
                .map_err(|errno| error(object, "create", errno))?;
        }
        Ok(())
    }
}
