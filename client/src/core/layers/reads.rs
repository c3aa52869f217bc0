//! Reads of a thin volume, and questions what of it takes space: each run of chunks from the layer where it lies.

use csnap_proto::Layer;
use csnap_proto::message::volume::{ClaimMode, Place};

use crate::core::{
    ClientCore, IoFailure, IoFor, IoOp, Op, Output, Pending, Request, RequestError, RequestKey,
};

/// A read, or a question what of a range takes space, that may need several I/Os.
#[derive(Debug)]
pub(in crate::core) struct Located {
    request: Request,
    ios_left: usize,
    failed: Option<RequestError>,
}

impl ClientCore {
    /// Reads a range, or finds out what of it takes space.
    pub(in crate::core) fn begin_located(&mut self, request: Request, out: &mut Vec<Output>) {
        self.requests.insert(request.key, Pending::Located(Located { request, ios_left: 0, failed: None }));
        self.locate(request.key, out);
    }

    fn located(&mut self, key: RequestKey) -> &mut Located {
        match self.requests.get_mut(&key) {
            Some(Pending::Located(located)) => located,
            other => unreachable!("a request that is located is pending as such, not {other:?}"),
        }
    }

    pub(super) fn locate(&mut self, key: RequestKey, out: &mut Vec<Output>) {
        let Request { op, offset, len, .. } = self.located(key).request;
        let own = self.layer();
        if self.reads_wait() {
            self.layers().waiting.insert(key);
            return;
        }
        let layers = self.layers();
        let (chunk, head) = (layers.chunk, Layer::head(layers.volume));
        let range = chunk.covering(offset, len);
        let places = match own {
            None => vec![(range, Place::Layer(head))],
            Some(_) => match layers.locate(key, range) {
                Some(places) => places,
                None => {
                    layers.waiting.insert(key);
                    return;
                }
            },
        };
        let stays = own.is_none_or(|own| self.owns(range, own));
        let layers = self.layers();
        if !stays && !layers.claim(key, range, ClaimMode::Shared) {
            layers.waiting.insert(key);
            return;
        }
        layers.waiting.remove(&key);
        let since = layers.unsaid.last();
        *layers.reading.entry(since).or_default() += places.len();
        self.located(key).ios_left = places.len();
        let own = own.unwrap_or(head);
        for (run, place) in places {
            let from = chunk.offset_of(run.first).max(offset);
            let len = chunk.offset_of(run.end()).min(offset + len) - from;
            let buffer_at = from - offset;
            let io = match place {
                _ if op == Op::Status => IoOp::Runs { request: key, place, offset: from, len },
                Place::Layer(layer) if layer == own => {
                    IoOp::HeadRead { request: key, offset: from, len, buffer_at }
                }
                Place::Layer(layer) => IoOp::LayerRead { request: key, layer, offset: from, len, buffer_at },
                Place::Base(base) => IoOp::BaseRead { request: key, base, offset: from, len, buffer_at },
                _ => IoOp::ReadZeros { request: key, len, buffer_at },
            };
            self.start_io(IoFor::Located(key, since), io, out);
        }
    }

    pub(in crate::core) fn on_located_done(
        &mut self,
        key: RequestKey,
        since: u64,
        result: Result<(), IoFailure>,
        out: &mut Vec<Output>,
    ) {
        let layers = self.layers();
        let under_way = layers.reading.get_mut(&since).expect("it was counted when it began");
        *under_way -= 1;
        if *under_way == 0 {
            layers.reading.remove(&since);
        }
        let located = self.located(key);
        located.ios_left -= 1;
        if let Err(failure) = result {
            located.failed.get_or_insert(failure.into());
        }
        if located.ios_left == 0 {
            let result = located.failed.take().map_or(Ok(()), Err);
            self.complete(key, result, out);
        }
    }
}
