//! Shows an encrypted volume as plaintext. Everything below this, such as redo files, caches and the pool, has only ciphertext.
//!
//! A request for part of a sector reads and rewrites the whole sector. Such requests take turns, so that two parts of one sector both
//! arrive. Guests send none.

use std::cell::RefCell;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use csnap_keys::{Cipher, SECTOR_BYTES};
use csnap_storage::AlignedBuffer;
use tokio::sync::Mutex;

use super::volume::Volume;
use crate::core::RequestError;
use crate::files::as_len;

const SECTOR: u64 = SECTOR_BYTES as u64;

thread_local! {
    static CIPHERTEXT: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

#[derive(Debug)]
pub(super) struct Plaintext {
    cipher: Arc<Cipher>,
    turn: Mutex<()>,
}

fn is_whole(offset: u64, len: usize) -> bool {
    (offset | len as u64).is_multiple_of(SECTOR)
}

/// The sectors that a range touches.
fn around(offset: u64, len: usize) -> Range<u64> {
    offset - offset % SECTOR..(offset + len as u64).next_multiple_of(SECTOR)
}

/// The whole sectors of a range.
pub(super) fn within(offset: u64, len: u64) -> Range<u64> {
    let start = offset.next_multiple_of(SECTOR).min(offset + len);
    start..((offset + len) / SECTOR * SECTOR).max(start)
}

fn copy_of(bytes: &[u8]) -> AlignedBuffer {
    let mut copy = AlignedBuffer::recycled(bytes.len());
    copy.as_mut_slice().copy_from_slice(bytes);
    copy
}

impl Plaintext {
    pub(super) fn new(cipher: Arc<Cipher>) -> Self {
        Self { cipher, turn: Mutex::new(()) }
    }

    pub(super) fn try_read(&self, offset: u64, out: &mut [u8], read: impl FnOnce(&mut [u8]) -> bool) -> bool {
        let is_read = is_whole(offset, out.len()) && read(out);
        if is_read {
            self.cipher.decrypt(offset, out);
        }
        is_read
    }

    pub(super) fn try_write<E>(
        &self,
        offset: u64,
        data: &[u8],
        write: impl FnOnce(&[u8]) -> Result<bool, E>,
    ) -> Result<bool, E> {
        if !is_whole(offset, data.len()) {
            return Ok(false);
        }
        CIPHERTEXT.with_borrow_mut(|buffer| {
            data.clone_into(buffer);
            self.cipher.encrypt(offset, buffer);
            write(buffer)
        })
    }

    pub(super) async fn read(&self, volume: &Volume, offset: u64, len: usize) -> Result<Bytes, RequestError> {
        let _turn = if is_whole(offset, len) { None } else { Some(self.turn.lock().await) };
        let sectors = self.read_sectors(volume, around(offset, len)).await?.freeze();
        Ok(sectors.slice(as_len(offset % SECTOR)..).split_to(len))
    }

    async fn read_sectors(
        &self,
        volume: &Volume,
        sectors: Range<u64>,
    ) -> Result<AlignedBuffer, RequestError> {
        let mut buffer =
            copy_of(&volume.read_stored(sectors.start, as_len(sectors.end - sectors.start)).await?);
        self.cipher.decrypt(sectors.start, buffer.as_mut_slice());
        Ok(buffer)
    }

    pub(super) async fn write(
        &self,
        volume: &Volume,
        offset: u64,
        data: Bytes,
        fua: bool,
    ) -> Result<(), RequestError> {
        let sectors = around(offset, data.len());
        let (mut buffer, _turn) = if is_whole(offset, data.len()) {
            (copy_of(&data), None)
        } else {
            let turn = self.turn.lock().await;
            let mut buffer = Box::pin(self.read_sectors(volume, sectors.clone())).await?;
            buffer.as_mut_slice()[as_len(offset % SECTOR)..][..data.len()].copy_from_slice(&data);
            (buffer, Some(turn))
        };
        drop(data);
        self.cipher.encrypt(sectors.start, buffer.as_mut_slice());
        volume.write_stored(sectors.start, buffer.freeze(), fua).await
    }
}
