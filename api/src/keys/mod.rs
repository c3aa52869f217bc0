//! Encrypted volumes: which key a new volume gets, and how one is opened. The crate `csnap-keys` describes the keys.
//!
//! An attachment has the stored bytes unless it is [unlocked](attach_unlocked). So moves, streams, mirrors, rollbacks and checks need no key.

mod copy;
mod master;
mod seal;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use csnap_admin::pool;
use csnap_client::{ClientConfig, Volume};
use csnap_keys::{Home, KeyError, Root, SECTOR_BYTES, VolumeKey};
use csnap_pool::term::Pool;
use csnap_proto::message::label::{KEY, Labels};
use csnap_proto::{Target, VolumeId};
use csnap_storage::pool::PoolStorage;
use csnap_transport::whole;

pub use self::master::{MasterKey, MasterKeyState};
pub(crate) use self::master::{has_unfinished_change, needed};
use crate::cluster::Cluster;
use crate::copy::attach;
use crate::error::{Code, Error, fail};
use crate::label;
use crate::session::Session;

/// The end of the name of a raw image with ciphertext. Its [`VolumeKey`] is in a file beside it.
const CIPHERTEXT: &str = "xts";

/// The key that a new volume gets.
#[derive(Clone, Debug, Default)]
pub(crate) enum Keying {
    /// A new one if the pool encrypts by default.
    #[default]
    Usual,
    New,
    None,
    /// It is filled with the stored bytes of a volume that has this key.
    Same(Box<VolumeKey>),
}

impl From<Option<VolumeKey>> for Keying {
    fn from(key: Option<VolumeKey>) -> Self {
        key.map_or(Self::None, |key| Self::Same(key.into()))
    }
}

pub(crate) fn coded(error: KeyError) -> anyhow::Error {
    match error {
        KeyError::Storage(error) => error.into(),
        KeyError::Damaged(why) => Error::new(Code::Damaged, why).into(),
        KeyError::Missing(_) | KeyError::Denied(_) => Error::new(Code::Denied, error.to_string()).into(),
    }
}

pub(crate) async fn open_pool(session: &Session) -> anyhow::Result<Pool<PoolStorage>> {
    pool::open(&pool::path_of(&session.agent).await?).await
}

fn dir_of(session: &Session) -> &Path {
    session.agent.parent().unwrap_or(Path::new(""))
}

fn home(session: &Session) -> Home {
    Home::of(dir_of(session))
}

/// Refuses a passphrase that its owner could not type from a note of it.
pub(crate) fn check_new_passphrase(passphrase: &str) -> anyhow::Result<()> {
    let is_invisible = |it: &char| {
        it.is_control()
            || it.is_whitespace() && *it != ' '
            || matches!(it, '\u{ad}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}')
    };
    if passphrase.is_empty() {
        fail!(Invalid, "the passphrase is empty");
    } else if let Some(found) = passphrase.chars().find(is_invisible) {
        fail!(Invalid, "the passphrase has the invisible character U+{:04X}; remove it", u32::from(found));
    } else if passphrase.trim() != passphrase {
        fail!(Invalid, "the passphrase begins or ends with a space; remove it");
    }
    Ok(())
}

/// An exporter of 0.4 would write plaintext to an encrypted volume.
fn require_feature(pool: &Pool<PoolStorage>) -> anyhow::Result<()> {
    pool.toml.features.require_baseline().or_else(|why| fail!(Invalid, "{why}"))
}

impl Keying {
    pub(crate) async fn encrypts(&self, pool: &Pool<PoolStorage>) -> anyhow::Result<bool> {
        match self {
            Self::Usual => csnap_keys::pool::encrypts_by_default(&pool.storage).await.map_err(coded),
            Self::New | Self::Same(_) => Ok(true),
            Self::None => Ok(false),
        }
    }

    /// Whether a volume with this label is as good as a new one.
    pub(crate) async fn allows(&self, session: &Session, label: Option<&str>) -> anyhow::Result<bool> {
        Ok(match (self, label) {
            (Self::Same(key), Some(label)) => label == key.label.to_string(),
            (_, Some(_)) => !matches!(self, Self::None),
            (_, None) => !self.encrypts(&open_pool(session).await?).await?,
        })
    }

    /// The label for a new volume, if it needs one. The pool has the key's root afterwards.
    pub(crate) async fn label(
        &self,
        session: &Session,
        pool: &Pool<PoolStorage>,
        size_bytes: u64,
    ) -> anyhow::Result<Labels> {
        if !self.encrypts(pool).await? {
            return Ok(Labels::new());
        }
        check_size(size_bytes)?;
        require_feature(pool)?;
        let label = match self {
            Self::Same(key) => adopt(session, pool, &key.root).await.map(|()| key.label)?,
            _ => newest_root(session, pool).await?.new_volume().label,
        };
        Ok([(KEY.to_owned(), label.to_string())].into())
    }
}

/// It needs no master key unless the pool has no root yet, so the Kubernetes driver works without access to the keys.
async fn newest_root(session: &Session, pool: &Pool<PoolStorage>) -> anyhow::Result<Root> {
    let mut root = csnap_keys::pool::newest(&pool.storage, pool.toml.id, None).await.map_err(coded)?;
    if root.is_none() {
        let cluster = Cluster::new(dir_of(session));
        let current = Box::pin(cluster.current_master_key()).await?;
        root =
            csnap_keys::pool::newest(&pool.storage, pool.toml.id, current.as_ref()).await.map_err(coded)?;
    }
    let Some(root) = root else {
        fail!(
            NotFound,
            "the cluster has no master key to encrypt a volume with; run csnap key init --out FILE"
        )
    };
    Ok(root)
}

/// Takes over a root from another pool, or a newer wrapping of it.
pub(crate) async fn adopt(session: &Session, pool: &Pool<PoolStorage>, root: &Root) -> anyhow::Result<()> {
    csnap_keys::pool::adopt(&pool.storage, pool.toml.id, root, &home(session).load().map_err(coded)?)
        .await
        .map_err(coded)
}

pub(crate) fn check_size(size_bytes: u64) -> anyhow::Result<()> {
    let whole = size_bytes.next_multiple_of(SECTOR_BYTES as u64);
    if size_bytes != whole {
        fail!(
            Invalid,
            "an encrypted volume has whole sectors, so its size cannot be {size_bytes} bytes; give --size {whole}B"
        );
    }
    Ok(())
}

pub(crate) async fn label_of(session: &mut Session, volume: VolumeId) -> anyhow::Result<Option<String>> {
    Ok(label::of(session, (volume, None)).await?.remove(KEY))
}

pub(crate) async fn of(session: &mut Session, volume: VolumeId) -> anyhow::Result<Option<VolumeKey>> {
    let Some(label) = label_of(session, volume).await? else { return Ok(None) };
    csnap_keys::pool::key_of(&open_pool(session).await?.storage, label.parse()?)
        .await
        .map(Some)
        .map_err(coded)
}

/// Attaches a volume or snapshot as guests see it.
pub(crate) async fn attach_unlocked(
    session: &mut Session,
    config: &ClientConfig,
    target: &Target,
) -> anyhow::Result<Arc<Volume>> {
    let id = session.volume(&target.volume).await?.id;
    let labels = label::of(session, (id, None)).await?;
    let config = Box::pin(config.unlocking(id, &labels))
        .await
        .map_err(coded)
        .with_context(|| format!("cannot open {target}"))?;
    let volume = attach(&config, target).await?;
    anyhow::ensure!(volume.geometry().volume == id, "{target} was renamed during the command; try again");
    Ok(volume)
}

/// The pool may have the key's root under a newer master key.
pub(crate) async fn check_opens(session: &Session, key: &VolumeKey) -> anyhow::Result<()> {
    let (home, pool) = (home(session), open_pool(session).await?);
    if csnap_keys::pool::unlock(&pool.storage, key.label, &home).await.is_err() {
        key.open(&home.load().map_err(coded)?).map_err(coded)?;
    }
    Ok(())
}

fn key_file_of(image: &Path) -> PathBuf {
    image.with_added_extension("key")
}

/// The key of an image that `csnap salvage` has written.
pub(crate) fn of_image(image: &Path) -> anyhow::Result<Option<VolumeKey>> {
    if image.with_extension("").extension() == Some(CIPHERTEXT.as_ref())
        && ["gz", "xz", "zst", "bz2", "lz4"].iter().any(|it| image.extension() == Some(it.as_ref()))
    {
        fail!(Invalid, "it is an encrypted image; unpack it beside its .{CIPHERTEXT}.key file first");
    } else if image.extension() != Some(CIPHERTEXT.as_ref()) {
        return Ok(None);
    }
    let file = key_file_of(image);
    let text =
        whole::text(&file).with_context(|| format!("it is encrypted, and needs {}", file.display()))?;
    text.parse().map(Some).map_err(coded).with_context(|| file.display().to_string())
}

/// Marks a salvaged image as ciphertext, and writes what is needed to open it, besides the master key.
#[doc(hidden)]
pub async fn record_key_of(image: &Path, storage: &PoolStorage, label: &str) -> anyhow::Result<()> {
    crate::image::mark_as_ciphertext(image)?;
    let key = csnap_keys::pool::key_of(storage, label.parse()?).await.map_err(coded)?;
    Ok(csnap_transport::file::replace(&key_file_of(image), format!("{key}\n"))?)
}
