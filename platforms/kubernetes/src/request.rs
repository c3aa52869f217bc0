//! Checks the fields of requests, and translates them into csnap's terms. Does no I/O.

use csnap::{Labels, Layout, Name, Sharing};
use csnap_proto::limits::VOLUME_BYTES_MAX;
use csnap_proto::quantity;

use crate::csi::volume_capability::AccessType;
use crate::csi::volume_capability::access_mode::Mode;
use crate::csi::{CapacityRange, VolumeCapability};
use crate::driver::label;
use crate::error::{Result, fail};
use crate::filesystem::FileSystem;

/// A snapshot's id has two names, and CSI allows it 128 bytes.
const NAME_BYTES_MAX: usize = 63;

/// A volume in a shared pool can grow under its writer only by whole blocks.
const BLOCK_BYTES: u64 = 4096;
const DEFAULT_BYTES: u64 = 1 << 30;

pub(crate) fn required<'a>(field: &str, value: &'a str) -> Result<&'a str> {
    if value.is_empty() {
        fail!(InvalidArgument, "{field} is missing");
    }
    Ok(value)
}

/// A volume's id is its name in csnap.
pub(crate) fn volume_id(id: &str) -> Result<Name> {
    required("the volume's id", id)?.parse().or_else(|_| fail!(NotFound, "volume '{id}' does not exist"))
}

/// The name in csnap of a new volume or snapshot. Those that Kubernetes generates stay as they are.
pub(crate) fn new_name(name: &str) -> Result<Name> {
    let fits = required("the name", name)?.len() <= NAME_BYTES_MAX
        && !name.contains("..")
        && !name.contains(".deleted-");
    let hashed = || {
        Name::new(format!("csi-{}", &blake3::hash(name.as_bytes()).to_hex()[..32]))
            .expect("digits and letters")
    };
    Ok(name.parse().ok().filter(|_| fits).unwrap_or_else(hashed))
}

/// CSI has only signed sizes.
pub(crate) fn signed(number: u64) -> i64 {
    number.try_into().unwrap_or(i64::MAX)
}

/// How a pod uses a volume.
pub(crate) struct Access {
    pub(crate) mode: Mode,
    pub(crate) sharing: Sharing,
    /// `None` for a raw device.
    pub(crate) mount: Option<MountAccess>,
}

pub(crate) struct MountAccess {
    /// `None` accepts the one that the volume has.
    pub(crate) file_system: Option<FileSystem>,
    pub(crate) options: Vec<String>,
}

impl Access {
    pub(crate) fn parse(capability: Option<&VolumeCapability>) -> Result<Self> {
        let Some(VolumeCapability { access_mode: Some(mode), access_type: Some(kind) }) = capability else {
            fail!(InvalidArgument, "the volume's capability is missing, or lacks its mode or type");
        };
        let mount = match kind {
            AccessType::Block(_) => None,
            AccessType::Mount(mount) => {
                let file_system = FileSystem::named(&mount.fs_type.to_lowercase());
                if file_system.is_none() && !mount.fs_type.is_empty() {
                    fail!(
                        InvalidArgument,
                        "the file system '{}' is not supported; use ext4 or xfs",
                        mount.fs_type
                    );
                }
                Some(MountAccess { file_system, options: mount.mount_flags.clone() })
            }
        };
        let sharing = match mode.mode() {
            Mode::Unknown => fail!(InvalidArgument, "the access mode is unknown"),
            Mode::MultiNodeReaderOnly | Mode::MultiNodeSingleWriter | Mode::MultiNodeMultiWriter => {
                Sharing::Movable
            }
            _ => Sharing::Exclusive,
        };
        if mount.is_some() && sharing != Sharing::Exclusive && mode.mode() != Mode::MultiNodeReaderOnly {
            fail!(
                InvalidArgument,
                "a file system can be written on one node only; use ReadWriteOnce, ReadOnlyMany, or volumeMode: Block"
            );
        }
        Ok(Self { mode: mode.mode(), sharing, mount })
    }

    pub(crate) fn parse_all(capabilities: &[VolumeCapability]) -> Result<Vec<Self>> {
        capabilities.iter().map(Some).map(Self::parse).collect()
    }

    /// Whether several nodes mount the file system.
    pub(crate) fn is_many_readers(&self) -> bool {
        self.mount.is_some() && self.mode == Mode::MultiNodeReaderOnly
    }

    pub(crate) fn is_read_only(&self) -> bool {
        let mut options =
            self.mount.iter().flat_map(|mount| &mount.options).flat_map(|option| option.split(','));
        matches!(self.mode, Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly)
            || options.any(|option| option == "ro")
    }
}

/// The sizes that a caller accepts.
pub(crate) struct Sizes {
    least: u64,
    most: u64,
}

impl Sizes {
    pub(crate) fn parse(range: Option<&CapacityRange>) -> Result<Self> {
        let bounds = range.map_or([0, 0], |range| [range.required_bytes, range.limit_bytes]);
        match bounds.map(u64::try_from) {
            [Ok(least), Ok(0)] => Ok(Self { least, most: VOLUME_BYTES_MAX }),
            [Ok(least), Ok(most)] if least <= most => Ok(Self { least, most: most.min(VOLUME_BYTES_MAX) }),
            _ => fail!(InvalidArgument, "a capacity from {} to {} bytes is invalid", bounds[0], bounds[1]),
        }
    }

    pub(crate) fn allow(&self, bytes: u64) -> bool {
        (self.least..=self.most).contains(&bytes)
    }

    /// The smallest size that also holds `needed` bytes.
    pub(crate) fn choose(&self, needed: u64) -> Result<u64> {
        let bytes = if needed >= self.least { needed } else { self.least.next_multiple_of(BLOCK_BYTES) };
        if bytes > self.most {
            fail!(OutOfRange, "the volume needs {bytes} bytes, but the limit is {}", self.most);
        }
        Ok(bytes)
    }

    pub(crate) fn choose_for_blank(&self, accesses: &[Access]) -> Result<u64> {
        let mounts = accesses.iter().filter_map(|access| access.mount.as_ref());
        let needed = mounts
            .map(|mount| mount.file_system.unwrap_or_default().bytes_min())
            .max()
            .unwrap_or(BLOCK_BYTES);
        let default =
            if self.least == 0 { DEFAULT_BYTES.min(self.most / BLOCK_BYTES * BLOCK_BYTES) } else { 0 };
        self.choose(needed.max(default))
    }
}

/// The parameters of a storage class.
#[derive(Default)]
pub(crate) struct Class {
    pub(crate) layout: Option<Layout>,
    pub(crate) chunk_bytes: Option<u64>,
    pub(crate) is_encrypted: Option<bool>,
    pub(crate) iops: Option<u64>,
    pub(crate) bytes_per_second: Option<u64>,
}

/// The sidecars pass the names of Kubernetes objects as parameters with this prefix.
const FROM_SIDECAR: &str = "csi.storage.k8s.io/";

impl Class {
    pub(crate) fn parse<'a>(parameters: impl IntoIterator<Item = (&'a String, &'a String)>) -> Result<Self> {
        let mut class = Self::default();
        for (key, value) in parameters.into_iter().filter(|(key, _)| !key.starts_with(FROM_SIDECAR)) {
            if let Err(why) = class.set(key, value.trim()) {
                fail!(InvalidArgument, "the storage class has {key}: '{value}': {why}");
            }
        }
        Ok(class)
    }

    fn set(&mut self, key: &str, value: &str) -> std::result::Result<(), String> {
        match key {
            "layout" => {
                let layout =
                    [Layout::Thin, Layout::InPlace].into_iter().find(|layout| layout.as_str() == value);
                self.layout = Some(layout.ok_or("expected thin or in-place")?);
            }
            "chunk" => self.chunk_bytes = Some(quantity::size(value)?),
            "encrypted" => {
                self.is_encrypted = Some(value.to_lowercase().parse().map_err(|_| "expected true or false")?)
            }
            "iops" => self.iops = Some(quantity::iops(value)?),
            "bandwidth" => self.bytes_per_second = Some(quantity::rate(value)?),
            _ => {
                return Err(format!(
                    "the parameters are pool, layout, chunk, encrypted, iops, bandwidth and {FROM_SIDECAR}fstype"
                ));
            }
        }
        Ok(())
    }
}

pub(crate) fn check_snapshot_class<'a>(mut keys: impl Iterator<Item = &'a String>) -> Result<()> {
    match keys.find(|key| !key.starts_with(FROM_SIDECAR)) {
        Some(key) => fail!(InvalidArgument, "the snapshot class has the parameter {key}, but takes none"),
        None => Ok(()),
    }
}

/// The labels of a new volume or snapshot, by which an operator finds its Kubernetes object.
pub(crate) fn labels<'a>(
    name: &str,
    parameters: impl IntoIterator<Item = (&'a String, &'a String)>,
) -> Labels {
    let of_object = parameters.into_iter().filter_map(|(key, value)| {
        let key = match key.strip_prefix(FROM_SIDECAR)?.split_once('/')? {
            (_, "namespace") => "namespace",
            (kind @ ("pvc" | "volumesnapshot" | "volumegroupsnapshot"), "name") => kind,
            _ => return None,
        };
        Some((format!("kubernetes/{key}"), value.clone()))
    });
    of_object.chain([(label::NAME.to_owned(), name.replace(char::is_control, " "))]).collect()
}

/// One page of a list, and the token for the next. A token holds an id, so creates and deletes between pages skip nothing else.
pub(crate) fn page<T>(
    mut all: Vec<T>,
    id: fn(&T) -> &str,
    token: &str,
    entries_max: i32,
) -> Result<(Vec<T>, String)> {
    const PREFIX: &str = "from:";
    let Ok(entries_max) = usize::try_from(entries_max) else {
        fail!(InvalidArgument, "max_entries is negative")
    };
    let Some(from) = token.strip_prefix(PREFIX).or(token.is_empty().then_some("")) else {
        fail!(Aborted, "the starting token is invalid; list from the beginning");
    };
    all.retain(|entry| id(entry) >= from);
    all.sort_by(|first, second| id(first).cmp(id(second)));
    let rest = all.split_off(if entries_max == 0 { all.len() } else { entries_max.min(all.len()) });
    Ok((all, rest.first().map(|next| format!("{PREFIX}{}", id(next))).unwrap_or_default()))
}
