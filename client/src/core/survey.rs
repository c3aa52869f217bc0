//! Block status of a long range that was never written since snapshots exist, in two messages and one I/O.
//!
//! The server names the longest run of chunks that have no entry in any map. All of them lie in one place, whose file is asked for its
//! holes. A write may meanwhile take a chunk elsewhere and have the old place punched, so the answer counts only if the server then names
//! the same run again, in the same epoch. A survey only saves time: whatever disturbs it fails it, and the caller asks chunk by chunk.

use std::collections::BTreeMap;

use csnap_proto::message::volume::{Extent, ToServer};
use csnap_proto::{ChunkRange, Epoch, RequestId};

use super::{Canary, ClientCore, IoFailure, IoFor, IoOp, Output, Pending, Request, RequestError, RequestKey};

#[derive(Debug, Default)]
pub(super) struct Surveys {
    asked: BTreeMap<RequestId, RequestKey>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Survey {
    request: Request,
    epoch: Option<Epoch>,
    /// The server's first answer.
    found: Option<Extent>,
}

impl ClientCore {
    pub(super) fn begin_survey(&mut self, request: Request, out: &mut Vec<Output>) {
        let chunk = self.geometry().expect("checked on arrival").chunk;
        let mut range = chunk.covering(request.offset, request.len);
        if let Some(layers) = &self.layers
            && !self.config.canaries.breaks(Canary::SurveyOverUncommitted)
        {
            range = layers.before_uncommitted(range);
        }
        let survey = Survey { request, epoch: self.epoch(), found: None };
        self.requests.insert(request.key, Pending::Survey(survey));
        self.ask_unmapped(request.key, range, out);
    }

    fn ask_unmapped(&mut self, key: RequestKey, range: ChunkRange, out: &mut Vec<Output>) {
        let may_ask = range.count > 0 && !self.is_multi() && self.end.is_none();
        match may_ask.then(|| self.send(ToServer::QueryUnmapped { range }, out)).flatten() {
            Some(id) => drop(self.surveys.asked.insert(id, key)),
            None => self.fail_survey(key, out),
        }
    }

    /// Takes the server's answer, which is `None` after a refusal. Returns `false` if `id` is of no survey.
    pub(super) fn on_unmapped(&mut self, id: RequestId, run: Option<Extent>, out: &mut Vec<Output>) -> bool {
        let Some(key) = self.surveys.asked.remove(&id) else { return false };
        let chunk = self.geometry().expect("checked on arrival").chunk;
        let Survey { request, epoch, found } = *self.survey(key);
        let is_calm = epoch == self.epoch() && !self.reads_wait();
        match run.filter(|run| is_calm && run.range.contains(chunk.chunk_at(request.offset))) {
            Some(run) if found.is_none() => {
                self.survey(key).found = Some(run);
                let len = request.len.min(chunk.offset_of(run.range.end()) - request.offset);
                let op = IoOp::Runs { request: key, place: run.place, offset: request.offset, len };
                self.start_io(IoFor::Survey(key), op, out);
            }
            Some(run) if found == Some(run) => self.complete(key, Ok(()), out),
            _ => self.fail_survey(key, out),
        }
        true
    }

    pub(super) fn on_surveyed(
        &mut self,
        key: RequestKey,
        result: Result<(), IoFailure>,
        out: &mut Vec<Output>,
    ) {
        let found = self.survey(key).found.expect("the I/O follows the first answer");
        match result {
            Ok(()) if self.config.canaries.breaks(Canary::SurveyOnce) => self.complete(key, Ok(()), out),
            Ok(()) => self.ask_unmapped(key, found.range, out),
            Err(failure) => self.complete(key, Err(failure.into()), out),
        }
    }

    /// No answer will come, because the connection or the attachment has ended.
    pub(super) fn fail_surveys(&mut self, out: &mut Vec<Output>) {
        for key in std::mem::take(&mut self.surveys).asked.into_values() {
            self.fail_survey(key, out);
        }
    }

    fn fail_survey(&mut self, key: RequestKey, out: &mut Vec<Output>) {
        self.complete(key, Err(RequestError::Invalid("the range cannot be surveyed now")), out);
    }

    fn survey(&mut self, key: RequestKey) -> &mut Survey {
        match self.requests.get_mut(&key) {
            Some(Pending::Survey(survey)) => survey,
            other => unreachable!("a survey is pending as such, not as {other:?}"),
        }
    }
}
