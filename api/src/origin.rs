//! Adopts an existing file or device as a volume, and again after a restore.

use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use csnap_admin::pool;
use csnap_pool::origin::{self, Owner};
use csnap_proto::Name;
use csnap_proto::message::operate::{OperatorRequest, Source, VolumeInfo};
use csnap_proto::message::volume::Head;
use csnap_storage::Identity;
use csnap_storage::posix::identity_of;
use tokio::time::{Instant, sleep};

use crate::backup;
use crate::cluster::Cluster;
use crate::create::{VolumeOptions, create};
use crate::error::{Result, fail};
use crate::image::{self, Format};
use crate::sector;
use crate::session::Session;
use crate::verify;
use crate::volume::{Layout, Volume};

/// The directories with persistent names of devices.
const DEVICE_NAMES: [&str; 2] = ["/dev/mapper", "/dev/disk/by-id"];

/// A file or device that the calling user may have adopted.
struct Candidate {
    /// The path by which every node opens it.
    path: String,
    size_bytes: u64,
    identity: Identity,
}

impl Candidate {
    /// The daemons may be able to open more than the caller, so the caller opens it first. With `is_raw` its content is not judged.
    fn examine(path: &Path, is_raw: bool) -> anyhow::Result<Self> {
        let examine = || {
            let kind = path.metadata()?.file_type();
            ensure!(
                kind.is_file() || kind.is_block_device(),
                "it is neither a regular file nor a block device"
            );
            drop(image::expect_unused(path)?);
            let mut file = File::options()
                .read(true)
                .write(true)
                .open(path)
                .context("you must be able to read and write it")?;
            let (size_bytes, identity) = (file.seek(SeekFrom::End(0))?, identity_of(&file)?);
            if !is_raw {
                file.rewind()?;
                image::check_is_raw(file)?;
            }
            Ok(Self { path: lasting_path(path, kind.is_block_device())?, size_bytes, identity })
        };
        examine().with_context(|| format!("origin {}", path.display()))
    }
}

impl Cluster {
    /// Accepts a restored or moved file as the origin of a detached volume. `moved_to` is its new path, if it has one.
    ///
    /// Reads every snapshot that has a recorded hash. If one differs, the volume stays unusable. The volume can be opened while
    /// that is checked, so repeat a cancelled call before it is used.
    pub async fn readopt(&self, name: &Name, moved_to: Option<&Path>) -> Result<Volume> {
        let mut session = self.session().await?;
        let volume = readopt(&mut session, name, moved_to).await;
        let volume = Volume::with_labels(&mut session, volume).await;
        session.finish(volume).await
    }

    pub(crate) async fn adopt(
        &self,
        name: &Name,
        path: &Path,
        options: &VolumeOptions,
    ) -> Result<VolumeInfo> {
        if crate::keys::of_image(path).with_context(|| path.display().to_string())?.is_some() {
            fail!(Invalid, "{} is encrypted, and cannot be adopted; copy it with --from", path.display());
        } else if options.layout == Some(Layout::Thin) {
            fail!(
                Invalid,
                "--origin requires the in-place layout; use --from to copy the image into a thin volume"
            );
        }
        if options.format.is_some_and(|format| format != Format::Raw) {
            fail!(Invalid, "--origin adopts only raw images; use --from to convert another format");
        }
        let held = backup::hold(path, &self.events).with_context(|| format!("origin {}", path.display()))?;
        let Candidate { path, size_bytes, .. } =
            Candidate::examine(path, options.format.or(held.format).is_some())?;
        let options = &options
            .clone()
            .sector_bytes(options.sector_bytes.or(held.sector_bytes).or(sector::of_origin(path.as_ref())?));
        let mut session = self.session().await?;
        let adopted = async {
            if !csnap_storage::pool::is_directory(&pool::path_of(&session.agent).await?) {
                fail!(Invalid, "only a pool in a directory can adopt an origin; use --from to copy it");
            }
            expect_no_reader(&mut session, &path).await?;
            create(
                &mut session,
                name,
                options.size_bytes.unwrap_or(size_bytes),
                |_| Source::Adopt { path },
                options,
            )
            .await
        };
        let adopted = adopted.await;
        session.finish(adopted).await
    }
}

/// Refuses an image that QEMU has open at all, because it may be the backing file of a running guest.
async fn expect_no_reader(session: &mut Session, path: &str) -> anyhow::Result<()> {
    // The server lets go of the origin of a deleted volume well within this time.
    let deadline = Instant::now() + Duration::from_secs(2);
    let file = File::open(path)?;
    while backup::has_byte_locks(&file) {
        // The server refuses the origin of another volume by name.
        if session.volumes().await?.iter().any(|volume| volume.head.adopted_path() == Some(path)) {
            break;
        }
        if Instant::now() > deadline {
            fail!(
                Busy,
                "origin {path}: QEMU has it open, or it is the origin of another volume; use --from to copy it"
            );
        }
        sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

async fn readopt(session: &mut Session, name: &Name, moved_to: Option<&Path>) -> anyhow::Result<VolumeInfo> {
    let volume = session.volume(name).await?;
    let Head::Adopted { path, device, inode } = &volume.head else {
        bail!("{name} has no adopted origin: its data lies in the pool")
    };
    let origin = moved_to.unwrap_or(Path::new(path));
    let held =
        backup::hold(origin, &session.events).with_context(|| format!("origin {}", origin.display()))?;
    // A guest may have written any header to the file at the old path.
    let candidate = Candidate::examine(origin, moved_to.is_none() || held.format.is_some())?;
    let pool_path = pool::path_of(&session.agent).await?;
    pool::check_size(pool::open(&pool_path).await?.toml.shared, candidate.size_bytes)?;
    if candidate.identity.is_still(Identity { device: *device, inode: *inode }) || candidate.path == *path {
        check_original_is_gone(&pool_path, &volume, &candidate).await?;
    }
    let volume = session
        .request_volume(OperatorRequest::VolumeReadopt { name: name.clone(), path: candidate.path.clone() })
        .await?;
    let snapshots = session.snapshots(Some(name)).await?;
    let count = snapshots.len();
    match verify::against_recorded(session, snapshots).await {
        Ok(verified) if verified == count => {
            session.events.notice(&format!("verified the size of {}, and every snapshot", candidate.path))
        }
        Ok(verified) => session.events.notice(&format!(
            "verified the size of {}, and {verified} of the snapshots; the rest have no recorded hash, and are right only if \
             this file and the pool were copied at the same time",
            candidate.path
        )),
        Err(error) => {
            origin::disown(&pool::open(&pool_path).await?.storage, volume.id).await?;
            return Err(error.context(format!(
                "{} does not belong to this pool's {name}, which stays unusable",
                candidate.path
            )));
        }
    }
    Ok(volume)
}

/// In a copy of a pool, refuses the origin that the original pool still has.
async fn check_original_is_gone(
    pool_path: &Path,
    volume: &VolumeInfo,
    candidate: &Candidate,
) -> anyhow::Result<()> {
    let Owner::Other(original) = origin::owner(&pool::open(pool_path).await?.storage, volume.id).await?
    else {
        return Ok(());
    };
    let Ok(pool) = pool::open(Path::new(&original)).await else { return Ok(()) };
    ensure!(
        origin::owner(&pool.storage, volume.id).await? != Owner::ThisPool,
        "{} is the origin of {} in the pool {original}, of which this pool is a copy; copy the origin too, and pass the copy with --origin",
        candidate.path,
        volume.name
    );
    Ok(())
}

/// A path that stays valid after a reboot. A block device keeps the link that it was named by, or gets one, because a name such as
/// `/dev/sdb` may be another disk by then.
fn lasting_path(path: &Path, is_device: bool) -> anyhow::Result<String> {
    let found = path.canonicalize()?;
    let lasting = match is_device {
        true if path.is_symlink() => std::path::absolute(path)?,
        true => link_to(&found, &DEVICE_NAMES).unwrap_or(found),
        false => found,
    };
    lasting.into_os_string().into_string().map_err(|path| anyhow::anyhow!("{} is not UTF-8", path.display()))
}

/// The first link in one of the directories that leads to `file`.
fn link_to(file: &Path, directories: &[impl AsRef<Path>]) -> Option<PathBuf> {
    let links = |directory: &Path| {
        let mut links: Vec<_> = directory.read_dir().ok()?.flatten().map(|entry| entry.path()).collect();
        links.sort_unstable();
        links.into_iter().find(|link| link.is_symlink() && link.canonicalize().is_ok_and(|to| to == file))
    };
    directories.iter().find_map(|directory| links(directory.as_ref()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_device_is_known_by_a_name_that_lasts() {
        let dev = tempfile::tempdir().expect("a directory");
        let dev = dev.path().canonicalize().expect("just made");
        let names = [dev.join("mapper"), dev.join("by-id")];
        names.iter().for_each(|names| std::fs::create_dir(names).expect("fresh"));
        std::fs::write(dev.join("sda"), "").expect("fresh");
        std::fs::write(dev.join("sdb"), "").expect("fresh");
        assert_eq!(link_to(&dev.join("sdb"), &names), None);
        for (name, to) in [("ata-1", "sda"), ("wwn-2", "sdb"), ("scsi-2", "sdb"), ("gone", "sdc")] {
            symlink(dev.join(to), names[1].join(name)).expect("fresh");
        }
        assert_eq!(link_to(&dev.join("sdb"), &names), Some(names[1].join("scsi-2")));
    }
}
