//! The files of an attachment: its head, locked as long as the attachment lasts; what is written now, which for a thin volume may be
//! a layer beside it; and other layers, to read.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use crate::head::{Arenas, DataConfig, HeadFile, Layers};

/// See the module.
#[derive(Debug)]
pub(super) struct Heads {
    /// The attachment ended: nothing is done at once any more, so that every request meets the core's answer.
    ended: AtomicBool,
    first: RwLock<Option<Arc<HeadFile>>>,
    written: RwLock<Option<Arc<HeadFile>>>,
    pub(super) layers: Layers,
    pub(super) arenas: Arenas,
}

impl Heads {
    pub(super) fn new(config: DataConfig) -> Self {
        let (first, written) = Default::default();
        let arenas = Arenas::new(&config);
        Self { ended: AtomicBool::new(false), first, written, layers: Layers::new(config), arenas }
    }

    /// The head, if it is open and locked.
    pub(super) fn first(&self) -> Option<Arc<HeadFile>> {
        self.first.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn set_first(&self, head: Arc<HeadFile>) {
        *self.first.write().unwrap_or_else(PoisonError::into_inner) = Some(head);
    }

    /// What is written now; `None` if nothing was written there yet.
    pub(super) fn written(&self) -> Option<Arc<HeadFile>> {
        self.written.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn set_written(&self, file: Option<Arc<HeadFile>>) {
        *self.written.write().unwrap_or_else(PoisonError::into_inner) = file;
    }

    /// The attachment ended.
    pub(super) fn end(&self) {
        self.ended.store(true, Ordering::Release);
    }

    /// What is written, for what may be done without the core.
    pub(super) fn live(&self) -> Option<Arc<HeadFile>> {
        if self.ended.load(Ordering::Acquire) { None } else { self.written() }
    }

    /// The head, for the same.
    pub(super) fn live_first(&self) -> Option<Arc<HeadFile>> {
        if self.ended.load(Ordering::Acquire) { None } else { self.first() }
    }

    /// Closes what may be locked, and the layers, which may be thousands.
    pub(super) fn close(&self) {
        self.set_written(None);
        drop(self.first.write().unwrap_or_else(PoisonError::into_inner).take());
        self.layers.close();
    }
}
