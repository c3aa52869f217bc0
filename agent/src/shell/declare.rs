//! Carries declarations of the dead out, one after the other: what is to be looked at and said,
//! [`Declaration`] decides.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use csnap_proto::message::operate::OperatorRequest;
use csnap_proto::{InstanceId, Layer};
use csnap_storage::{Access, Identity, Storage, StorageError, VolumeStorage};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tracing::{info, warn};

use super::pool::{self, SETTINGS_FILE, bounded};
use super::redo::RedoFiles;
use super::server::Caller;
use super::{Event, Events};
use crate::core::{DECLARE_WITHIN, Dead, Declaration, Held, Input, LOOK_AGAIN, Next, Sight};

/// Declarations that wait for the one in hand; the core repeats what does not fit.
const WAITING_MAX: usize = 64;

/// One declaration at a time, on one operator session.
pub(super) struct Declarer {
    queue: mpsc::Sender<(Dead, String)>,
    events: Events,
}

fn name_of(dead: Dead) -> String {
    match dead {
        Dead::Client(run) => format!("process {}", run.process.pid),
        Dead::Server { term } => format!("the server of term {term}"),
    }
}

impl Declarer {
    pub(super) fn start(mut caller: Caller, redo: RedoFiles, pool: PathBuf, events: Events) -> Self {
        let (queue, mut waiting) = mpsc::channel::<(Dead, String)>(WAITING_MAX);
        let report = events.clone();
        tokio::spawn(async move {
            // One failure is routine while the server moves. One that repeats is logged once, and tried for ever.
            let (mut last_failure, mut repeats) = (String::new(), 0_u64);
            while let Some((dead, tcp)) = waiting.recv().await {
                let done = match declare(&mut caller, &redo, &pool, dead, &tcp).await {
                    Ok(()) => true,
                    Err(error) => {
                        let failure = format!(
                            "cannot tell the server that {} has exited; trying again: {error:#}",
                            name_of(dead)
                        );
                        repeats = if failure == last_failure { repeats + 1 } else { 0 };
                        if repeats == 1 {
                            warn!("{failure}");
                        }
                        last_failure = failure;
                        false
                    }
                };
                let _ = report.send(Event::Input(Input::Declared { dead, done })).await;
            }
        });
        Self { queue, events }
    }

    pub(super) fn declare(&self, dead: Dead, tcp: String) {
        if self.queue.try_send((dead, tcp)).is_err() {
            let events = self.events.clone();
            tokio::spawn(async move {
                let _ = events.send(Event::Input(Input::Declared { dead, done: false })).await;
            });
        }
    }
}

/// Gives up after [`DECLARE_WITHIN`], so that others have their turn; what a dead writer left behind may take a disk longer.
async fn declare(
    caller: &mut Caller,
    redo: &RedoFiles,
    pool: &Path,
    dead: Dead,
    tcp: &str,
) -> anyhow::Result<()> {
    let mut until = Instant::now() + DECLARE_WITHIN;
    let mut call = within(until, caller.call(tcp)).await?;
    let (mut declaration, mut next) = Declaration::begin(dead);
    // The volume whose redo file is being sent, while the server accepts it.
    let mut recovering = None;
    loop {
        let is_redo = matches!(next, Next::Ask(OperatorRequest::Redo { .. }));
        if let Some(recovered) = recovering.take_if(|_| !is_redo) {
            redo.remove_mark(recovered).context("cannot remove the mark of unflushed writes")?;
        }
        next = match next {
            Next::Ask(request) => {
                let began = Instant::now();
                let answer = within(until, caller.operate(&mut call, request)).await?;
                if is_redo {
                    recovering.take_if(|_| answer.is_err());
                    until += began.elapsed();
                }
                declaration.on_answer(answer)
            }
            Next::Look(file) => declaration.on_sight(within(until, look_at(pool, file, dead)).await?),
            Next::LookAgain(file) => {
                tokio::time::sleep(LOOK_AGAIN).await;
                declaration.on_sight(within(until, look_at(pool, file, dead)).await?)
            }
            Next::ReadRedo(head) => {
                let (redo, pool, began) = (redo.clone(), pool.to_path_buf(), Instant::now());
                let found = bounded(async move { redo.read(&pool, head).await }).await?;
                until += began.elapsed();
                recovering = matches!(found, Ok(Some(_))).then_some(head);
                declaration.on_redo(head, found.map_err(|error| format!("{error:#}")))
            }
            Next::Done => {
                if let Dead::Client(run) = dead {
                    redo.remove_of(run.instance);
                }
                info!("declared dead: {}", name_of(dead));
                return Ok(());
            }
            Next::Failed(why) => bail!("{why}"),
        };
    }
}

async fn within<T>(until: Instant, work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::time::timeout_at(until, work).await.context("it took too long")?
}

async fn look_at(pool: &Path, file: Held, dead: Dead) -> anyhow::Result<Sight> {
    let pool = pool.to_path_buf();
    let writer = if let Dead::Client(run) = dead { Some(run.instance) } else { None };
    bounded(async move { look(&pool, &file, writer).await }).await
}

/// Whether a server, or this writer, may still have the lock of a file.
async fn look(pool: &Path, file: &Held, writer: Option<InstanceId>) -> Sight {
    let (path, adopted) = match file {
        Held::Gate(term) => (format!("term/{term}/gate"), None),
        Held::Head(volume) => (Layer::head(*volume).path(), None),
        Held::Origin { path, device, inode } => {
            (path.clone(), Some(Identity { device: *device, inode: *inode }))
        }
    };
    let look = async {
        let storage = pool::open(pool, false).await?;
        // For writing too: Linux's NFS emulates `flock` with locks of byte ranges, and refuses an exclusive one to readers.
        let opened = match storage.open_data(&path, Access::ReadWrite).await {
            Err(StorageError::NotFound { .. }) if adopted.is_some() => return Ok(Sight::Missing),
            Err(StorageError::NotFound { .. }) => {
                return storage.stat(SETTINGS_FILE).await.map(|_| Sight::Missing);
            }
            opened => opened?,
        };
        if let Some(adopted) = adopted
            && !storage.stat_file(&opened).await?.identity.is_still(adopted)
        {
            return Ok(Sight::Replaced);
        }
        let is_locked = storage.may_be_written(&opened, writer.map(|writer| writer.0)).await?;
        Ok(if is_locked { Sight::Locked } else { Sight::Free })
    };
    look.await.unwrap_or_else(|error| match error {
        StorageError::NotFound { .. } => {
            Sight::Unknown(format!("there is no pool in {}; mount it", pool.display()))
        }
        error => Sight::Unknown(format!("pool {}: {error}", pool.display())),
    })
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use csnap_proto::{Term, VolumeId};
    use csnap_storage::posix::{identity_of, writers};

    use super::*;

    fn pool() -> tempfile::TempDir {
        let pool = tempfile::tempdir().expect("a directory");
        std::fs::write(pool.path().join(SETTINGS_FILE), "").expect("fresh");
        pool
    }

    fn lock(file: &File) {
        assert!(writers::try_lock_alone(file).expect("there are locks"));
    }

    #[tokio::test]
    async fn a_lock_can_be_had_only_when_the_last_handle_is_gone() {
        let pool = pool();
        let gate = Held::Gate(Term(7));
        assert_eq!(look(pool.path(), &gate, None).await, Sight::Missing);
        let dir = pool.path().join("term").join(Term(7).to_string());
        std::fs::create_dir_all(&dir).expect("fresh");
        let server = File::create(dir.join("gate")).expect("fresh");
        lock(&server);
        let in_flight = server.try_clone().expect("one more handle");
        assert_eq!(look(pool.path(), &gate, None).await, Sight::Locked);
        drop(server);
        assert_eq!(look(pool.path(), &gate, None).await, Sight::Locked, "its last I/O is still on its way");
        drop(in_flight);
        assert_eq!(look(pool.path(), &gate, None).await, Sight::Free);
        assert_eq!(look(pool.path(), &gate, None).await, Sight::Free, "looking holds nothing");
    }

    #[tokio::test]
    async fn nothing_is_said_of_a_pool_that_is_not_mounted() {
        let empty = tempfile::tempdir().expect("a directory");
        for file in [Held::Gate(Term(7)), Held::Head(VolumeId(1))] {
            assert!(matches!(look(empty.path(), &file, None).await, Sight::Unknown(_)), "{file:?}");
        }
    }

    #[tokio::test]
    async fn another_file_in_the_place_of_an_origin_is_not_taken_for_it() {
        let pool = pool();
        let path = pool.path().join("image");
        let adopted = File::create(&path).expect("fresh");
        lock(&adopted);
        let Identity { device, inode } = identity_of(&adopted).expect("open");
        let origin = Held::Origin { path: path.to_str().expect("text").to_owned(), device, inode };
        assert_eq!(look(pool.path(), &origin, None).await, Sight::Locked);
        std::fs::remove_file(&path).expect("it is there");
        assert_eq!(look(pool.path(), &origin, None).await, Sight::Missing);
        std::fs::write(&path, "").expect("free");
        assert_eq!(look(pool.path(), &origin, None).await, Sight::Replaced, "the old one is still locked");
    }
}
