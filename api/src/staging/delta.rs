//! What a copy needs of a snapshot, as the items of a stream. A move and a mirror both send their data this way.

use csnap_client::Volume;
use csnap_proto::blob::is_zero;
use futures_util::{Stream, StreamExt, stream};

use crate::copy::{PIECES_AT_ONCE, pieces, total, without};
use crate::session::Session;
use crate::sparse;
use crate::stream::{Item, What};

/// A shorter range is read at once, which costs no more than asking for its holes.
const SEARCH_FROM_BYTES: u64 = 64 << 10;

/// Sorted ranges of a volume.
pub(crate) struct Delta {
    data: Vec<(u64, u64)>,
    holes: Vec<(u64, u64)>,
}

impl Delta {
    /// `ranges` are sorted and disjoint.
    pub(crate) async fn of(
        session: &mut Session,
        from: &Volume,
        ranges: &[(u64, u64)],
    ) -> anyhow::Result<Self> {
        let (mut data, long): (Vec<_>, Vec<_>) =
            ranges.iter().partition(|(_, length)| *length < SEARCH_FROM_BYTES);
        let found = sparse::data_in(session, from, &long).await?;
        let holes = without(&long, &found);
        data.extend(found);
        Ok(Self { data: sparse::joined(data), holes })
    }

    pub(crate) fn data_bytes(&self) -> u64 {
        total(&self.data)
    }

    /// In the order of their offsets, without an end marker.
    pub(crate) fn items<'a>(
        &'a self,
        from: &'a Volume,
    ) -> impl Stream<Item = anyhow::Result<Item>> + Send + 'a {
        let (mut data, mut holes) = (pieces(&self.data).peekable(), self.holes.iter().peekable());
        let next = std::iter::from_fn(move || {
            let hole = holes.next_if(|(offset, _)| data.peek().is_none_or(|(other, _)| offset < other));
            hole.map(|&(offset, length)| (offset, Err(length)))
                .or_else(|| data.next().map(|(offset, len)| (offset, Ok(len))))
        });
        let read = move |(offset, len): (u64, Result<usize, u64>)| async move {
            Ok(match len {
                Err(length) => What::Zeros { offset, length }.into(),
                Ok(len) => match from.read(offset, len).await? {
                    content if is_zero(&content) => What::Zeros { offset, length: len as u64 }.into(),
                    content => Item { what: What::Data { offset }, content },
                },
            })
        };
        stream::iter(next).map(read).buffered(PIECES_AT_ONCE)
    }
}
