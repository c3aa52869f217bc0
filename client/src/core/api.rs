//! What goes into the core and what comes out of it. Data of requests stays with the caller; the core sees ranges.

use csnap_proto::message::operate::{Refusal, RefusalKind};
use csnap_proto::message::volume::{Attach, Base, FromServer, Geometry, Place, ToServer};
use csnap_proto::{ChunkRange, Epoch, Frame, InstanceId, Layer, Location, Name, Secret, SessionId, Term};

use super::canary::Canaries;

/// A connection to a server, numbered by the shell; never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ConnId(pub u64);

/// A request of the caller, numbered by it; never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct RequestKey(pub u64);

/// An I/O that the core started; never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct IoId(pub u64);

/// How a core is set up.
#[derive(Clone, Debug)]
pub struct CoreConfig {
    /// Identity of this attachment, drawn at random.
    pub session: SessionId,
    /// Its proof of ownership, drawn at random.
    pub secret: Secret,
    /// The run of this process.
    pub instance: InstanceId,
    /// Node of this process, for people.
    pub node: Name,
    /// This process, for people.
    pub pid: u32,
    /// What to attach; an operator has no volume and does not use this core.
    pub attach: Attach,
    /// Bound of the cache of known-unique chunks, or of where those of a snapshot lie, bytes; see [`UNIQUE_CACHE_BYTES`].
    pub unique_cache_bytes: usize,
    /// Fewest written bytes after which writeback is started, so that drains stay short; 0 for never.
    pub writeback_bytes: u64,
    /// See [`Capabilities::keeps_notes`](csnap_storage::Capabilities::keeps_notes).
    pub keeps_notes: bool,
    /// Deliberate breaks, for tests of the tests.
    pub canaries: Canaries,
}

/// Default of [`CoreConfig::unique_cache_bytes`]: a terabyte of scattered 4 KiB chunks' pages does not fit, a hundred
/// gigabytes do; fully unique gigabytes take two hundred bytes each.
pub const UNIQUE_CACHE_BYTES: usize = 64 << 20;

/// Default of [`CoreConfig::writeback_bytes`]: a third of a second of a slow disk.
pub const WRITEBACK_BYTES: u64 = 64 << 20;

/// What a caller wants.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Op {
    /// Read the head or the snapshot.
    Read,
    /// Write; with `fua` it completes only when it is durable.
    Write {
        /// Durable before it completes.
        fua: bool,
    },
    /// The content is not needed any more; reads as zeros afterwards where the medium can punch.
    Trim {
        /// Durable before it completes.
        fua: bool,
    },
    /// Zeros.
    WriteZeroes {
        /// Durable before it completes.
        fua: bool,
        /// The space may be given back.
        may_punch: bool,
    },
    /// What of the range takes space. Of a snapshot or a thin volume, which no file knows.
    Status,
    /// The same for as much of a long range as was never written since snapshots exist. It may fail where [`Self::Status`] would not.
    Survey,
    /// Everything that completed before it is durable when it completes.
    Flush,
    /// The attachment ends: drained, synced, given back. No request may follow.
    Release,
}

/// A request of the caller. `offset` and `len` are bytes, 0 for [`Op::Flush`] and [`Op::Release`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Request {
    /// Comes back in [`Output::Complete`].
    pub key: RequestKey,
    /// What to do.
    pub op: Op,
    /// First byte.
    pub offset: u64,
    /// Number of bytes.
    pub len: u64,
}

/// Something happened.
#[derive(Clone, PartialEq, Debug)]
pub enum Input {
    /// A connected socket to a server, as asked for by [`Output::NeedServer`].
    Connected {
        /// New.
        conn: ConnId,
        /// Node of the server.
        node: Name,
        /// Its term, as the agent heard of it.
        term: Term,
    },
    /// The connection broke. Not reported for one that the core closed with [`Output::Disconnect`] (harmless if it is).
    Disconnected {
        /// Which.
        conn: ConnId,
    },
    /// The agent heard that a server serves under this term: an older one's connection is of no more use, even if it has
    /// not broken (its node may be gone without a word).
    ServerServes {
        /// Of the server that serves.
        term: Term,
    },
    /// A frame arrived; frames of a connection come in stream order.
    Frame {
        /// On which connection.
        conn: ConnId,
        /// What.
        frame: Frame<FromServer>,
    },
    /// The caller wants something.
    Request(Request),
    /// An I/O returned.
    IoDone {
        /// Which.
        io: IoId,
        /// How.
        result: Result<(), IoFailure>,
    },
    /// An [`IoOp::Raise`] has got its note. Its [`Input::IoDone`] follows at once.
    Noted {
        /// Which.
        io: IoId,
    },
    /// Fast writes (see [`Output::OpenFast`]) put this many bytes on the head since the last such input.
    Written {
        /// How many.
        bytes: u64,
    },
    /// The process has not run for [`ClientCore::stall_timeout`](super::ClientCore::stall_timeout) or longer. This input must precede
    /// every other after the stall.
    Stalled,
    /// Time passed; call at `next_deadline` at the latest. Early or spurious ticks are harmless.
    Tick,
}

/// Why an I/O of the data plane failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum IoFailure {
    /// The file system is full.
    #[error("no space left")]
    NoSpace,
    /// This process lacks descriptors, memory or permission. That says nothing about the data.
    #[error("{0}")]
    Process(String),
    /// Anything else, with the kernel's words.
    #[error("{0}")]
    Media(String),
}

/// What is copied along with a write, from where the chunk lay: the bytes next to those written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Carry {
    /// Where they lie, as far from the start as in the volume.
    pub place: Place,
    /// How many.
    pub len: u64,
}

impl Carry {
    /// Nothing is copied.
    pub const NOTHING: Self = Self { place: Place::Zero, len: 0 };

    /// The base that something is copied from, if any.
    #[must_use]
    pub fn base(self) -> Option<Base> {
        match self.place {
            Place::Base(base) if self.len > 0 => Some(base),
            _ => None,
        }
    }
}

/// What is written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Content {
    /// The request's buffer, or a part of it.
    Data,
    /// Zeros.
    Zeros {
        /// They need not take space.
        may_punch: bool,
    },
}

/// An I/O for the shell to carry out. Those with a `request` move data of that request's buffer. The head is what
/// [`Output::NewLayer`] said last, if it said anything.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IoOp {
    /// Read `len` bytes at `offset` of the head into the buffer at `buffer_at`.
    HeadRead {
        /// Whose buffer.
        request: RequestKey,
        /// Byte offset in the head.
        offset: u64,
        /// Bytes.
        len: u64,
        /// Byte position in the buffer.
        buffer_at: u64,
    },
    /// Put zeros into the buffer.
    ReadZeros {
        /// Whose buffer.
        request: RequestKey,
        /// Bytes.
        len: u64,
        /// Byte position in the buffer.
        buffer_at: u64,
    },
    /// Read `len` bytes, `skip` bytes after `location`, from its arena.
    StoreRead {
        /// Whose buffer.
        request: RequestKey,
        /// Start of the run.
        location: Location,
        /// Bytes after it.
        skip: u64,
        /// Bytes.
        len: u64,
        /// Byte position in the buffer.
        buffer_at: u64,
    },
    /// Read `len` bytes at `offset` of a layer into the buffer at `buffer_at`. What lies beyond its end is zeros.
    LayerRead {
        /// Whose buffer.
        request: RequestKey,
        /// Which file.
        layer: Layer,
        /// Byte offset in it, and in the volume.
        offset: u64,
        /// Bytes.
        len: u64,
        /// Byte position in the buffer.
        buffer_at: u64,
    },
    /// Read `len` bytes at `offset` of a clone's base into the buffer at `buffer_at`. What lies beyond its end is zeros.
    BaseRead {
        /// Whose buffer.
        request: RequestKey,
        /// Which snapshot.
        base: Base,
        /// Byte offset in it, and in the volume.
        offset: u64,
        /// Bytes.
        len: u64,
        /// Byte position in the buffer.
        buffer_at: u64,
    },
    /// Find out what of a range takes space.
    Runs {
        /// For which request.
        request: RequestKey,
        /// Where it lies.
        place: Place,
        /// Byte offset in it, and in the volume.
        offset: u64,
        /// Bytes.
        len: u64,
    },
    /// Write to the layer that is the head now, with what makes its first and last chunk whole. If this process dies, somebody
    /// must know that the chunks are there: that is noted before it is over.
    Raise {
        /// Whose buffer.
        request: RequestKey,
        /// The head.
        layer: Layer,
        /// Chunks that are whole in it afterwards.
        range: ChunkRange,
        /// Byte offset in it, and in the volume.
        offset: u64,
        /// Bytes written.
        len: u64,
        /// Byte position in the buffer.
        buffer_at: u64,
        /// What is written.
        content: Content,
        /// What goes before it.
        before: Carry,
        /// What goes behind it.
        after: Carry,
        /// The write should carry a note.
        wants_note: bool,
    },
    /// Drop the notes of the head that [`ClientCore::take_notes`](super::ClientCore::take_notes) names.
    DropNotes,
    /// Write the whole buffer at `offset` of the head.
    HeadWrite {
        /// Whose buffer.
        request: RequestKey,
        /// Byte offset in the head.
        offset: u64,
        /// Bytes.
        len: u64,
    },
    /// Give the range's space back.
    HeadPunch {
        /// For which request.
        request: RequestKey,
        /// Byte offset in the head.
        offset: u64,
        /// Bytes.
        len: u64,
    },
    /// Zero the range.
    HeadZero {
        /// For which request.
        request: RequestKey,
        /// Byte offset in the head.
        offset: u64,
        /// Bytes.
        len: u64,
        /// Its space may be given back.
        may_punch: bool,
    },
    /// Make everything written to the head before durable. A failure is final.
    HeadSync {
        /// No request waits for it: a backlog is to be written so that others get at the medium in between.
        in_pieces: bool,
    },
    /// Push dirty data towards the medium. Its success promises nothing; its failure is a failed sync.
    Writeback,
    /// No fast write may begin any more; done when none is in flight.
    StopFast,
}

impl IoOp {
    /// A sync that somebody waits for.
    pub const SYNC: Self = Self::HeadSync { in_pieces: false };

    /// The base that it has to read, if any.
    #[must_use]
    pub fn base(self) -> Option<Base> {
        match self {
            Self::BaseRead { base, .. } | Self::Runs { place: Place::Base(base), .. } => Some(base),
            Self::Raise { before, after, .. } => before.base().or(after.base()),
            _ => None,
        }
    }

    /// Where in its request's buffer a read puts its data, bytes.
    #[must_use]
    pub fn buffer_at(self) -> Option<u64> {
        match self {
            Self::HeadRead { buffer_at, .. }
            | Self::ReadZeros { buffer_at, .. }
            | Self::StoreRead { buffer_at, .. }
            | Self::LayerRead { buffer_at, .. }
            | Self::BaseRead { buffer_at, .. } => Some(buffer_at),
            _ => None,
        }
    }

    /// The request that it is a part of, if it is for one.
    #[must_use]
    pub fn request(self) -> Option<RequestKey> {
        match self {
            Self::HeadRead { request, .. }
            | Self::ReadZeros { request, .. }
            | Self::StoreRead { request, .. }
            | Self::LayerRead { request, .. }
            | Self::BaseRead { request, .. }
            | Self::Runs { request, .. }
            | Self::Raise { request, .. }
            | Self::HeadWrite { request, .. }
            | Self::HeadPunch { request, .. }
            | Self::HeadZero { request, .. } => Some(request),
            Self::HeadSync { .. } | Self::Writeback | Self::DropNotes | Self::StopFast => None,
        }
    }
}

/// What the shell must do, in order.
#[derive(Clone, PartialEq, Debug)]
pub enum Output {
    /// Get a connected server socket. Stands until [`Input::Connected`]; the shell keeps asking.
    NeedServer {
        /// Not this one: it broke or does not answer; 0 for no complaint.
        suspect: Term,
    },
    /// Send a frame.
    Send {
        /// On which connection.
        conn: ConnId,
        /// What.
        frame: Frame<ToServer>,
    },
    /// Close the connection; the core has forgotten it.
    Disconnect {
        /// Which.
        conn: ConnId,
        /// For the log.
        why: &'static str,
    },
    /// The volume got larger.
    Grown {
        /// Its size from now on, bytes.
        size_bytes: u64,
    },
    /// The volume was rolled back or made flat: what it was read from may be deleted soon, and should not be held open.
    PlacesForgotten,
    /// Attached, for the first time. Comes once.
    Attached {
        /// What was attached.
        geometry: Geometry,
        /// The volume's epoch, or the snapshot's own.
        epoch: Epoch,
    },
    /// Not attached, refused by the server; or the session is gone, or the medium failed it: every request fails from
    /// now on, only [`Op::Release`] makes sense. Comes once.
    Ended(RequestError),
    /// Another epoch began of a thin volume: what is written to the head from now on goes to this layer. It may not be there
    /// yet. Nothing is in flight that changes the one before.
    NewLayer {
        /// Which.
        layer: Layer,
    },
    /// Another one waits for the volume, which this one has in turn.
    Wanted,
    /// The volume's limit from now on. Enforcing it is up to the caller.
    Limit(csnap_proto::message::policy::Limit),
    /// Fast writes may begin: those to chunks that [`super::ClientCore::known_unique`] knows, or to any if `all_unique`.
    OpenFast {
        /// No chunk needs a look-up.
        all_unique: bool,
    },
    /// Start an I/O; answer with [`Input::IoDone`].
    StartIo {
        /// Its number.
        io: IoId,
        /// What.
        op: IoOp,
    },
    /// A request is over.
    Complete {
        /// Which.
        request: RequestKey,
        /// How.
        result: Result<(), RequestError>,
    },
}

/// Why a request failed, or an attachment.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RequestError {
    /// The server does not let us attach.
    #[error("{0}")]
    Refused(Refusal),
    /// The pool cannot take the write.
    #[error("no space left in the pool; delete snapshots or add space")]
    NoSpace,
    /// A snapshot cannot be written.
    #[error("snapshots are read-only")]
    ReadOnly,
    /// The request makes no sense.
    #[error("{0}")]
    Invalid(&'static str),
    /// The medium failed this request, or a sync before it: the attachment is of no use until it is made anew.
    #[error("{0}")]
    Media(String),
    /// This process lacks descriptors, memory or permission. That says nothing about the data.
    #[error("{0}")]
    Process(String),
    /// The session was ended by the server or the operator.
    #[error("the attachment has ended: {0}; attach again")]
    Lost(String),
    /// The attachment was released.
    #[error("the volume was released by this client")]
    Released,
}

/// What a caller over NBD or anywhere else is told.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ErrnoClass {
    /// EIO.
    Io,
    /// ENOSPC.
    NoSpace,
    /// EROFS; NBD says EPERM.
    ReadOnly,
    /// EINVAL.
    Invalid,
}

impl RequestError {
    /// The one place where an error number is chosen.
    #[must_use]
    pub fn errno(&self) -> ErrnoClass {
        match self {
            Self::NoSpace => ErrnoClass::NoSpace,
            Self::ReadOnly => ErrnoClass::ReadOnly,
            Self::Invalid(_) => ErrnoClass::Invalid,
            Self::Refused(refusal) => match refusal.kind {
                RefusalKind::NoSpace => ErrnoClass::NoSpace,
                RefusalKind::Invalid => ErrnoClass::Invalid,
                _ => ErrnoClass::Io,
            },
            Self::Media(_) | Self::Process(_) | Self::Lost(_) | Self::Released => ErrnoClass::Io,
        }
    }
}

impl From<IoFailure> for RequestError {
    fn from(failure: IoFailure) -> Self {
        match failure {
            IoFailure::NoSpace => Self::NoSpace,
            IoFailure::Process(reason) => Self::Process(reason),
            IoFailure::Media(reason) => Self::Media(reason),
        }
    }
}
