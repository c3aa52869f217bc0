//! What a journal's batches and a checkpoint's pieces mean: the state.
//!
//! The terms read and write bytes; the state knows records. This is the seam between them.

use csnap_proto::PoolId;
use futures_util::future::LocalBoxFuture;

use crate::pages::{PageFile, PageReader, ReadAt};
use crate::state::{Loader, MapMemory, Record, State, Wanted};
use crate::term::{Corrupt, Replay};

/// The state as a [`Replay`].
pub struct StateReplay {
    pool: PoolId,
    memory: MapMemory,
    state: State,
    /// A checkpoint that is being read: large, and seldom there.
    loading: Option<Box<Loader>>,
    pieces: u64,
    /// The pages of the next batch, if it was prepared.
    prepared: Option<Wanted>,
}

impl StateReplay {
    /// The state of a new pool.
    #[must_use]
    pub fn new(pool: PoolId) -> Self {
        Self::within(MapMemory::default(), pool)
    }

    /// The same, with other bounds of what its maps have in memory.
    #[must_use]
    pub fn within(memory: MapMemory, pool: PoolId) -> Self {
        Self {
            pool,
            memory,
            state: State::new(pool).within(memory),
            loading: None,
            pieces: 0,
            prepared: None,
        }
    }

    /// The state as far as it was read.
    #[must_use]
    pub fn state(&self) -> &State {
        &self.state
    }

    /// The state, to serve from.
    #[must_use]
    pub fn into_state(self) -> State {
        self.state
    }
}

impl Replay for StateReplay {
    fn begin_checkpoint(&mut self) {
        self.loading = Some(Box::new(Loader::within(self.memory)));
        self.pieces = 0;
    }

    fn page_file(&mut self, file: PageFile, read: ReadAt) {
        self.page_reader(file, read.into());
    }

    fn page_reader(&mut self, file: PageFile, reader: PageReader) {
        if let Some(loader) = &mut self.loading {
            loader.page_reader(file, reader);
        }
    }

    fn piece(&mut self, bytes: &[u8]) -> Result<(), Corrupt> {
        let loader = self.loading.as_mut().ok_or_else(|| Corrupt::new("a piece outside a checkpoint"))?;
        self.pieces += 1;
        loader.push(bytes).map_err(|corrupt| Corrupt::new(corrupt.what))
    }

    fn end_checkpoint(&mut self) -> Result<(), Corrupt> {
        let loader = self.loading.take().ok_or_else(|| Corrupt::new("the end of no checkpoint"))?;
        self.state = if self.pieces == 0 {
            State::new(self.pool).within(self.memory)
        } else {
            loader.finish().map_err(|corrupt| Corrupt::new(corrupt.what))?
        };
        if self.state.pool() == self.pool {
            Ok(())
        } else {
            Err(Corrupt::new("a checkpoint of another pool"))
        }
    }

    fn prepare<'a>(&'a mut self, body: &'a [u8]) -> LocalBoxFuture<'a, ()> {
        Box::pin(async {
            let Some(Ok(records)) = self.state.has_page_files().then(|| Record::decode_batch(body)) else {
                return;
            };
            let mut wanted = Wanted::default();
            while self.state.attempt(&mut wanted, || self.state.rehearse(&records)).is_none() {
                wanted.read().await;
            }
            self.prepared = Some(wanted);
        })
    }

    fn batch(&mut self, body: &[u8]) -> Result<(), Corrupt> {
        let _prepared = self.prepared.take().map(|wanted| (wanted, self.state.forbid_blocking()));
        let records = Record::decode_batch(body).map_err(|corrupt| Corrupt::new(corrupt.what))?;
        let applied = records.iter().try_for_each(|record| self.state.apply(record));
        self.state.tidy();
        // What could not be read may be why something did not fit.
        let damage = self.state.damage().map_or(applied, Err);
        damage.map_err(|corrupt| Corrupt::new(corrupt.what))
    }
}
