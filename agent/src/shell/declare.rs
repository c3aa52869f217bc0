//! Carries declarations of the dead out, one after the other: what is to be looked at and said,
//! [`Declaration`] decides.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use csnap_proto::InstanceId;
use csnap_proto::message::operate::OperatorRequest;
use csnap_storage::Identity;
use csnap_storage::posix::{identity_of, writers};
use rustix::fs::{Mode, OFlags, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT, futimens, open};
use rustix::io::Errno;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;
use tracing::{info, warn};

use super::redo::RedoFiles;
use super::server::Caller;
use super::{Event, Events};
use crate::core::{DECLARE_WITHIN, Dead, Declaration, Held, Input, LOOK_AGAIN, Next, Sight};

/// Declarations that wait for the one in hand; the core repeats what does not fit.
const WAITING_MAX: usize = 64;

/// Every pool has it; a directory without is none, most likely because nothing is mounted there.
const POOL_FILE: &str = "pool.toml";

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
    loop {
        next = match next {
            Next::Ask(request) => {
                let (is_redo, began) = (matches!(request, OperatorRequest::Redo { .. }), Instant::now());
                let answer = within(until, caller.operate(&mut call, request)).await?;
                if is_redo {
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
                let found = on_thread(move || redo.read(&pool, head)).await?;
                until += began.elapsed();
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
    on_thread(move || look(&pool, &file, writer)).await
}

/// A mount that hangs keeps the thread, whoever gives up waiting: so there are only so many.
async fn on_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> anyhow::Result<T> {
    static THREADS: Semaphore = Semaphore::const_new(4);
    let place = THREADS
        .try_acquire()
        .context("earlier looks at the pool have not come back; does its mount hang?")?;
    let work = move || {
        let done = work();
        drop(place);
        done
    };
    Ok(tokio::task::spawn_blocking(work).await?)
}

/// Whether a server, or this writer, may still have the lock of a file.
fn look(pool: &Path, file: &Held, writer: Option<InstanceId>) -> Sight {
    let (path, identity) = match file {
        Held::Gate(term) => (pool.join("term").join(term.to_string()).join("gate"), None),
        Held::Head(volume) => (pool.join("head").join(volume.file_name()), None),
        Held::Origin { path, device, inode } => {
            (PathBuf::from(path), Some(Identity { device: *device, inode: *inode }))
        }
    };
    let shown = path.display();
    let opened = match open_to_lock(&path) {
        Ok(opened) => opened,
        Err(Errno::NOENT) if identity.is_some() || pool.join(POOL_FILE).exists() => return Sight::Missing,
        Err(Errno::NOENT) => {
            return Sight::Unknown(format!("{shown} is not there, and neither is the pool; mount it"));
        }
        Err(error) => return Sight::Unknown(format!("cannot open {shown}: {error}")),
    };
    match (identity, identity_of(&opened)) {
        (_, Err(error)) => return Sight::Unknown(format!("cannot examine {shown}: {error}")),
        (Some(adopted), Ok(found)) if !found.is_still(adopted) => return Sight::Replaced,
        _ => {}
    }
    match writer.map_or_else(
        || writers::is_had_alone(&opened),
        |writer| writers::may_be_written_by(&opened, writer.0),
    ) {
        Ok(false) => {
            await_direct_writes(&opened);
            Sight::Free
        }
        Ok(true) => Sight::Locked,
        Err(error) => Sight::Unknown(format!("cannot lock {shown}: {error}")),
    }
}

/// A killed process on NFS does not wait for its direct writes. Linux's client does wait for them before it changes the file's times.
fn await_direct_writes(file: &File) {
    let [last_access, last_modification] =
        [UTIME_NOW, UTIME_OMIT].map(|tv_nsec| Timespec { tv_sec: 0, tv_nsec });
    let _ = futimens(file, &Timestamps { last_access, last_modification });
}

/// For writing too: Linux's NFS emulates `flock` by locks of byte ranges, and refuses an exclusive one to readers.
fn open_to_lock(path: &Path) -> Result<File, Errno> {
    open(path, OFlags::RDWR | OFlags::CLOEXEC | OFlags::NONBLOCK, Mode::empty()).map(File::from)
}

#[cfg(test)]
mod tests {
    use csnap_proto::{Term, VolumeId};

    use super::*;

    fn pool() -> tempfile::TempDir {
        let pool = tempfile::tempdir().expect("a directory");
        std::fs::write(pool.path().join(POOL_FILE), "").expect("fresh");
        pool
    }

    fn lock(file: &File) {
        assert!(writers::try_lock_alone(file).expect("there are locks"));
    }

    #[test]
    fn a_lock_can_be_had_only_when_the_last_handle_is_gone() {
        let pool = pool();
        let gate = Held::Gate(Term(7));
        assert_eq!(look(pool.path(), &gate, None), Sight::Missing);
        let dir = pool.path().join("term").join(Term(7).to_string());
        std::fs::create_dir_all(&dir).expect("fresh");
        let server = File::create(dir.join("gate")).expect("fresh");
        lock(&server);
        let in_flight = server.try_clone().expect("one more handle");
        assert_eq!(look(pool.path(), &gate, None), Sight::Locked);
        drop(server);
        assert_eq!(look(pool.path(), &gate, None), Sight::Locked, "its last I/O is still on its way");
        drop(in_flight);
        assert_eq!(look(pool.path(), &gate, None), Sight::Free);
        assert_eq!(look(pool.path(), &gate, None), Sight::Free, "looking holds nothing");
    }

    #[test]
    fn what_is_locked_is_open_for_writing_as_nfs_demands() {
        let pool = pool();
        let file = open_to_lock(&pool.path().join(POOL_FILE)).expect("it is there");
        let flags = rustix::fs::fcntl_getfl(&file).expect("open");
        assert!(flags.contains(OFlags::RDWR), "{flags:?}");
    }

    #[test]
    fn nothing_is_said_of_a_pool_that_is_not_mounted() {
        let empty = tempfile::tempdir().expect("a directory");
        for file in [Held::Gate(Term(7)), Held::Head(VolumeId(1))] {
            assert!(matches!(look(empty.path(), &file, None), Sight::Unknown(_)), "{file:?}");
        }
    }

    #[test]
    fn another_file_in_the_place_of_an_origin_is_not_taken_for_it() {
        let pool = pool();
        let path = pool.path().join("image");
        let adopted = File::create(&path).expect("fresh");
        lock(&adopted);
        let Identity { device, inode } = identity_of(&adopted).expect("open");
        let origin = Held::Origin { path: path.to_str().expect("text").to_owned(), device, inode };
        assert_eq!(look(pool.path(), &origin, None), Sight::Locked);
        std::fs::remove_file(&path).expect("it is there");
        assert_eq!(look(pool.path(), &origin, None), Sight::Missing);
        std::fs::write(&path, "").expect("free");
        assert_eq!(look(pool.path(), &origin, None), Sight::Replaced, "the old one is still locked");
    }
}
