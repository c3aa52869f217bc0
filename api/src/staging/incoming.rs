//! The content of a stream on its way into a volume.
//!
//! No position is stored. A resumed stream has hashes in place of the data that came before, and they are compared with the volume.

use std::pin::pin;
use std::task::Poll;

use anyhow::{Context, bail};
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::sync::mpsc;

use super::Writer;
use crate::copy::{PIECE_BYTES, PIECES_AT_ONCE};
use crate::error::fail;
use crate::stream::{Item, What};

/// The items after the header, up to the stream's end or its first error.
type Items = mpsc::Receiver<anyhow::Result<Item>>;

pub(crate) struct Incoming {
    items: Items,
    /// Everything before this offset of the volume is written.
    pub(crate) offset: u64,
    /// The end marker has been read.
    pub(crate) has_ended: bool,
}

impl Incoming {
    pub(crate) fn new(items: Items) -> Self {
        Self { items, offset: 0, has_ended: false }
    }

    /// Writes until the stream ends, or until `pause` completes. A later call goes on with the next item.
    pub(crate) async fn write_to(
        &mut self,
        writer: &Writer,
        pause: impl Future<Output = ()>,
    ) -> anyhow::Result<()> {
        let Self { items, offset: end, has_ended } = self;
        let next = stream::poll_fn(|context| {
            if *has_ended {
                return Poll::Ready(None);
            }
            items.poll_recv(context).map(|item| {
                let item = item.context("the stream is truncated").flatten();
                *has_ended = matches!(item, Ok(Item { what: What::End, .. }));
                (!*has_ended).then_some(item)
            })
        });
        let written = next.take_until(pause).map(|item| async move { write(writer, item?).await });
        let mut written = pin!(written.buffered(PIECES_AT_ONCE));
        while let Some((offset, length)) = written.try_next().await? {
            if offset < *end {
                fail!(Damaged, "the stream is damaged: records are out of order");
            }
            *end = offset + length;
        }
        Ok(())
    }

    /// Reads the stream to its end, so that its sender succeeds.
    pub(crate) async fn skip(&mut self) -> anyhow::Result<()> {
        while self.items.recv().await.transpose()?.is_some_and(|item| item.what != What::End) {}
        Ok(())
    }

    /// How to go on after an interruption.
    pub(crate) fn cure(&self) -> String {
        format!("send the stream again, or resume it (csnap send --resume {})", self.offset)
    }
}

/// Returns the range of the item.
pub(super) async fn write(writer: &Writer, item: Item) -> anyhow::Result<(u64, u64)> {
    let (offset, length) = match item.what {
        What::Data { offset } => (offset, item.content.len() as u64),
        What::Zeros { offset, length } | What::Known { offset, length, .. } => (offset, length),
        What::Header(_) | What::End => fail!(Damaged, "the stream is damaged: it has a second header"),
    };
    let is_too_long = length > PIECE_BYTES && !matches!(item.what, What::Zeros { .. });
    if is_too_long || offset.saturating_add(length) > writer.volume.size_bytes() {
        fail!(Damaged, "the stream is damaged: invalid record of {length} bytes at offset {offset}");
    }
    match item.what {
        What::Known { hash, .. } => {
            if blake3::hash(&writer.volume.read(offset, usize::try_from(length)?).await?) != hash {
                bail!(
                    "the resumed stream skips data at offset {offset} that was never received, or not kept; send it again without --resume"
                );
            }
        }
        What::Zeros { .. } => writer.zero(offset..offset + length).await?,
        _ => writer.write(offset, item.content).await?,
    }
    Ok((offset, length))
}
