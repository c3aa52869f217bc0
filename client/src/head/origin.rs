//! Whether an adopted origin may be used: it is the file that was adopted, and this is the copy of the pool that adopted it.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use csnap_proto::adoption::{self, Adoption};
use csnap_proto::limits::PATH_BYTES_MAX;
use csnap_proto::message::volume::Geometry;
use csnap_storage::Identity;
use csnap_storage::posix::identity_of;

use super::cannot;
use crate::core::RequestError;

pub(super) fn check(
    pool: &Path,
    geometry: &Geometry,
    file: &File,
    path: &Path,
    adopted: Identity,
) -> Result<(), RequestError> {
    let (name, shown) = (&geometry.target.volume, path.display());
    if !identity_of(file).map_err(|error| cannot("examine", path, &error.into()))?.is_still(adopted) {
        return Err(RequestError::Media(format!(
            "{shown} is not the origin that was adopted; put the original back, or if this is a restored copy, run csnap volume readopt {name}"
        )));
    }
    let adoption = pool.join(adoption::path(geometry.volume));
    if is_of_another_pool(&adoption).map_err(|error| cannot("read", &adoption, &error))? {
        return Err(RequestError::Media(format!(
            "{shown} was adopted by another copy of this pool, whose snapshots a write would change; see csnap volume readopt {name}"
        )));
    }
    Ok(())
}

fn is_of_another_pool(adoption: &Path) -> io::Result<bool> {
    let file = match File::open(adoption) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        file => file?,
    };
    let (inode, mut content) = (file.metadata()?.ino(), Vec::new());
    file.take(2 * PATH_BYTES_MAX as u64).read_to_end(&mut content)?;
    Ok(Adoption::decode(&content).is_none_or(|adoption| adoption.inode != inode))
}
