//! Reads and changes this node's mounts. Reading touches no mounted file system, which may be paused or shut down.

use std::path::{Path, PathBuf};

use csnap_admin::mounts::{self, Entry};
use csnap_transport::whole;
use tokio::process::Command;

use crate::error::{Result, fail, io};

#[derive(Debug, PartialEq)]
pub(crate) struct Mount {
    pub(crate) point: PathBuf,
    pub(crate) device: PathBuf,
    /// `None` if the device file itself is bound there.
    pub(crate) file_system: Option<String>,
    pub(crate) is_read_only: bool,
    /// The kernel has made the file system read-only, after an error.
    pub(crate) has_failed: bool,
}

impl From<Entry> for Mount {
    fn from(Entry { root, point, options, kind, source, shared_options, .. }: Entry) -> Self {
        let is_read_only = |options: &[String]| {
            options.iter().any(|option| ["ro", "emergency_ro", "shutdown"].contains(&option.as_str()))
        };
        let is_raw = kind == "devtmpfs";
        Self {
            point,
            device: if is_raw { format!("/dev{}", root.display()).into() } else { source },
            file_system: (!is_raw).then_some(kind),
            is_read_only: is_read_only(&options),
            has_failed: is_read_only(&shared_options) && !is_read_only(&options),
        }
    }
}

fn all() -> Result<Vec<Mount>> {
    let table = mounts::of("/proc/self").map_err(io("read", "the mount table"))?;
    Ok(table.into_iter().map(Mount::from).collect())
}

/// A path of a request, as the kernel would list it.
pub(crate) fn point(field: &str, path: &str) -> Result<PathBuf> {
    let path = Path::new(path);
    match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) if path.is_absolute() => {
            Ok(parent.canonicalize().unwrap_or_else(|_| parent.to_owned()).join(name))
        }
        _ => fail!(InvalidArgument, "{field} is missing, or is not absolute"),
    }
}

/// The topmost.
pub(crate) fn at(point: &Path) -> Result<Option<Mount>> {
    Ok(all()?.into_iter().rfind(|mount| mount.point == point))
}

pub(crate) fn of(device: &Path) -> Result<Vec<Mount>> {
    Ok(all()?.into_iter().filter(|mount| mount.device == device).collect())
}

pub(crate) async fn mount(kind: &str, options: &str, source: &Path, point: &Path) -> Result<()> {
    run(Command::new("mount").args(["-t", kind, "-o", options]).arg(source).arg(point), &[0]).await.map(drop)
}

pub(crate) async fn make_read_only(point: &Path) -> Result<()> {
    run(Command::new("mount").args(["-o", "remount,bind,ro"]).arg(point), &[0]).await.map(drop)
}

/// Makes a device refuse writes, which a read-only mount of its file does not, or undoes that. The flag outlives the device's volume.
pub(crate) async fn protect(device: &Path, is_read_only: bool) -> Result<()> {
    let flag = Path::new("/sys/block").join(device.file_name().unwrap_or_default()).join("ro");
    if whole::text(&flag).map_err(io("read", &flag))?.starts_with('1') == is_read_only {
        return Ok(());
    }
    if let Some(other) = of(device)?.first() {
        fail!(
            FailedPrecondition,
            "the pods of a node must agree on readOnly for a raw device; it is in use at {}",
            other.point.display()
        );
    }
    run(Command::new("blockdev").arg(if is_read_only { "--setro" } else { "--setrw" }).arg(device), &[0])
        .await
        .map(drop)
}

/// Refuses if anything but `device` is mounted there.
pub(crate) async fn unmount(device: Option<&Path>, point: &Path) -> Result<()> {
    while let Some(mount) = at(point)? {
        if device != Some(&mount.device) {
            fail!(
                FailedPrecondition,
                "{} has {}, which is not this volume",
                point.display(),
                mount.device.display()
            );
        }
        run(Command::new("umount").arg(point), &[0]).await?;
    }
    Ok(())
}

/// Ends the copies of a former mount in other mount namespaces, such as that of a pod with a host path of `/`. They keep the device busy,
/// and Linux drops them only when the mount point is removed. The empty directory is then made again, because the kubelet owns it.
pub(crate) fn drop_copies(point: &Path) -> Result<()> {
    let Ok(old) = point.metadata() else { return Ok(()) };
    if std::fs::remove_dir(point).is_err() {
        return Ok(());
    }
    let made = std::fs::create_dir(point).and_then(|()| std::fs::set_permissions(point, old.permissions()));
    made.map_err(io("create", point))
}

/// Returns the program's output if it exits with one of the `accepted` statuses.
pub(crate) async fn run(command: &mut Command, accepted: &[i32]) -> Result<String> {
    let program = command.as_std().get_program().to_owned();
    let output = whole::output(command).await.map_err(io("run", &program))?;
    let [printed, complaints] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    if !output.status.code().is_some_and(|code| accepted.contains(&code)) {
        let words: Vec<_> =
            complaints.split_whitespace().chain(printed.split_whitespace()).take(100).collect();
        fail!(Internal, "{} failed ({}): {}", program.display(), output.status, words.join(" "));
    }
    Ok(printed.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Option<Mount> {
        mounts::parse(line.as_bytes()).pop().map(Mount::from)
    }

    #[test]
    fn a_mount_names_its_device_however_it_is_mounted() {
        let raw =
            parse(r"90 25 0:5 /nbd12 /pods/a\040-\040b\134 ro,nosuid shared:2 - devtmpfs udev rw").unwrap();
        assert_eq!((raw.point.to_str(), raw.device.to_str()), (Some(r"/pods/a - b\"), Some("/dev/nbd12")));
        assert!(raw.file_system.is_none() && raw.is_read_only && !raw.has_failed);
        for (options, has_failed) in
            [("rw,errors=remount-ro", false), ("ro,discard", true), ("rw,emergency_ro", true)]
        {
            let mount =
                parse(&format!("91 25 43:0 / /stage rw,relatime - ext4 /dev/nbd0 {options}")).unwrap();
            assert_eq!(
                (mount.device.to_str(), mount.has_failed),
                (Some("/dev/nbd0"), has_failed),
                "{options}"
            );
        }
    }
}
