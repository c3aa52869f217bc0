//! Attaching: a session with the server, then the redo file, then the head and its lock.

use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use csnap_pool::term::open_pool;
use csnap_proto::limits::CONNECTIONS_MAX;
use csnap_proto::message::operate::RefusalKind;
use csnap_proto::message::volume::{Attach, Geometry, Head};
use csnap_proto::{Descriptors, InstanceId, Secret, SessionId, Target, VolumeId, redo};
use csnap_storage::posix::boot_id;
use csnap_storage::{Storage, Writer};
use csnap_transport::os::draw;
use rustix::process::{Resource, getrlimit};
use tokio::sync::Semaphore;

use super::config::{ClientConfig, Reactor};
use super::driver;
use super::mark::Mark;
use super::shared::Shared;
use crate::core::{ClientCore, CoreConfig, IoFailure, RequestError};
use crate::files::{Caches, Files, Verified};

/// Pause between attempts at the lock of a head that another process still holds.
const LOCK_PAUSE: Duration = Duration::from_millis(50);

/// Pause between attempts while a fence is under way, or a receiver makes way. The server gives up on both in time.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// A layer has its data and its checksums open.
const DESCRIPTORS_PER_LAYER: usize = 2;

static CACHES: LazyLock<Caches> = LazyLock::new(|| {
    let spare = Descriptors::new(getrlimit(Resource::Nofile).current).spare(CONNECTIONS_MAX);
    let open_files = Semaphore::new((spare / DESCRIPTORS_PER_LAYER).min(Semaphore::MAX_PERMITS));
    Caches { open_files: Arc::new(open_files), verified: Verified::PROCESS }
});

/// Gives the session back if the attach fails or is cancelled. Its last sync must not wait for a head that will never be opened.
struct Unreleased(Option<Arc<Shared>>);

impl Drop for Unreleased {
    fn drop(&mut self) {
        if let Some(shared) = self.0.take() {
            shared.files.fail(&RequestError::Lost("the attach was cancelled".to_owned()));
            shared.start_release();
        }
    }
}

/// Attaches, and waits while a lost holder of the volume is being fenced, or a receiver makes way.
pub(super) async fn attach(
    reactor: &Reactor,
    config: ClientConfig,
    target: Target,
    attach: Attach,
) -> Result<(Arc<Shared>, Geometry), RequestError> {
    loop {
        match attach_once(reactor, config.clone(), target.clone(), attach.clone()).await {
            Err(RequestError::Refused(refusal))
                if refusal.kind == RefusalKind::Later || refusal.is_for_fencing() =>
            {
                tokio::time::sleep(RETRY_PAUSE).await
            }
            attached => return attached,
        }
    }
}

async fn attach_once(
    reactor: &Reactor,
    config: ClientConfig,
    target: Target,
    attach: Attach,
) -> Result<(Arc<Shared>, Geometry), RequestError> {
    let writes = target.snapshot.is_none();
    let pool = config.open_pool(reactor).await?;
    pool.register(config.instance.0).await.map_err(IoFailure::from)?;
    let keeps_notes = pool.capabilities().keeps_notes();
    let files = Files::new(pool.clone(), CACHES.clone()).demanding_checksums(config.demands_checksums);
    let shared = Arc::new(Shared::new(
        ClientCore::new(core_config(&config, attach, keeps_notes)?),
        target,
        &config,
        reactor,
        files,
    ));
    let mut unreleased = Unreleased(Some(shared.clone()));
    reactor.runtime.spawn(driver::run(shared.clone(), config.source.clone(), config.serves.clone()));
    let geometry = shared
        .wait_for(|state| state.ended.clone().map(Err).or_else(|| state.attached.clone().map(Ok)))
        .await?;
    config.check_size(&geometry)?;
    // A writer that cannot read the pool's settings does without notes.
    if writes
        && keeps_notes
        && let Ok(opened) = Box::pin(open_pool(&pool)).await
    {
        shared.lock().core.on_pool_features(opened.toml.features);
    }
    if let Some(dir) = config.redo.as_ref().filter(|_| writes && matches!(geometry.head, Head::Thin { .. })) {
        open_redo(&shared, dir, config.instance, geometry.volume, keeps_notes)?;
    }
    let writer =
        Writer { run: config.instance.0, node: config.node.to_string(), is_one_of_several: shared.is_multi };
    let pause = || async {
        tracing::info!(target = %shared.target, "another process still has the volume's data file locked");
        tokio::time::sleep(LOCK_PAUSE).await;
        shared.lock().ended.clone().map_or(Ok(()), Err)
    };
    shared.files.open(&geometry, writes.then_some(&writer), pause).await?;
    unreleased.0 = None;
    Ok((shared, geometry))
}

fn core_config(config: &ClientConfig, attach: Attach, keeps_notes: bool) -> Result<CoreConfig, RequestError> {
    Ok(CoreConfig {
        session: SessionId(draw()),
        secret: Secret(draw()),
        instance: config.instance,
        node: config.node.clone(),
        pid: std::process::id(),
        attach,
        unique_cache_bytes: config.unique_cache_bytes,
        writeback_bytes: config.writeback_bytes,
        keeps_notes,
        canaries: config.canaries,
    })
}

/// Begins the redo file, and finds out whether writes of the last writer on this node were lost, and nobody was told.
fn open_redo(
    shared: &Shared,
    dir: &Path,
    instance: InstanceId,
    volume: VolumeId,
    keeps_notes: bool,
) -> Result<(), RequestError> {
    let opened = boot_id().map(|boot| dir.join(boot)).and_then(|dir| {
        shared.redo.find_loss(dir.join(redo::lost_name(volume)));
        // Such a writer acknowledges nothing that the server has not recorded, or could not find.
        if shared.is_multi || keeps_notes {
            return Ok(());
        }
        let path = dir.join(redo::file_name(instance, volume));
        shared.lock().mark = Some(Mark::create(&path)?);
        shared.redo.open(path)
    });
    let cannot =
        |error| RequestError::Media(format!("cannot keep a redo file in {}: {error}", dir.display()));
    opened.map_err(cannot)
}
