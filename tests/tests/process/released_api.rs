//! A program written against the public Rust API of release ab18022. It must build and run unchanged: add to it, but edit nothing.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use csnap_client::{ClientConfig, Operator, RequestError, ServerSource, Volume};
use csnap_lockd::client::shell::LockSession;
use csnap_lockd::client::{self as lock, Identity, LockClient};
use csnap_nbd_export::{
    Attempt, Bitmap, BlockExtent, ChangedExtent, ErrorKind, Export, ExportConfig, ExportError, Zeroing,
};
use csnap_proto::message::lock::{Expect, KeyOp, LockOp, LockReply};
use csnap_proto::message::operate::{OperatorReply, OperatorRequest, Source};
use csnap_proto::{ChunkSize, InstanceId, Name, PoolId, RequestToken, Secret, SessionId};
use csnap_server::term::{PoolToml, create_pool, open_pool};
use csnap_storage::posix::{Backend, PosixOptions, PosixStorage};
use csnap_storage::{Access, Result as Stored, Stat, Storage};

/// Creates the volume `api`, filled with 7 before the snapshot `api@a` and with 8 after it, and the key `api`.
pub(crate) async fn run(agent: &Path, pool: &Path, lockd: SocketAddr, scratch: &Path) {
    let (node, instance) = (Name::new("n1").expect("a name"), InstanceId([3; 16]));
    let source = ServerSource::Agents(vec![agent.to_owned()]);
    let mut operator = Operator::new(source.clone(), node.clone(), instance).expect("random numbers");
    let create = OperatorRequest::VolumeCreate {
        name: Name::new("api").expect("a name"),
        size_bytes: 4096,
        chunk: ChunkSize::MIN,
        source: Source::Empty,
    };
    assert!(matches!(operator.request(create).await, Ok(OperatorReply::Volume(_))));

    let config = ClientConfig::new(source, pool.to_owned(), node.clone(), instance);
    let disk =
        Disk(Volume::open(config, "api".parse().expect("a name")).await.expect("the request succeeds"));
    disk.write(0, vec![7; 4096].into()).await.expect("the request succeeds");
    let snapshot = OperatorRequest::SnapshotCreate {
        target: "api@a".parse().expect("a name"),
        token: RequestToken([4; 16]),
    };
    assert!(matches!(operator.request(snapshot).await, Ok(OperatorReply::Snapshot(_))));
    disk.write(0, vec![8; 4096].into()).await.expect("the request succeeds");
    disk.flush().await.expect("the request succeeds");
    assert_eq!(disk.read(0, 4096).await.expect("the request succeeds"), vec![8; 4096]);
    disk.0.release().await.expect("the request succeeds");
    operator.close().await;

    let identity = Identity { session: SessionId([5; 16]), secret: Secret([6; 16]) };
    let client = LockClient::new(
        lock::ClientConfig { node: node.clone(), lease_ms: 8000, renew_ms: 1000 },
        identity,
        Vec::new(),
    );
    let (session, _events) = LockSession::spawn(client, vec![lockd]);
    let put =
        KeyOp::Put { key: "api".to_owned(), value: b"works".to_vec(), expect: Expect::Any, ephemeral: false };
    assert!(matches!(session.operate(LockOp::Key(put)).await, Ok(LockReply::Key(_))));
    session.close().await;

    let storage = Wrapped(
        PosixStorage::open(scratch, PosixOptions { backend: Backend::Threads, shared: false })
            .expect("a directory"),
    );
    create_pool(&storage, &PoolToml::new(PoolId([7; 16]), false)).await.expect("the request succeeds");
    assert_eq!(open_pool(&storage).await.expect("the request succeeds").id(), PoolId([7; 16]));

    let _ = ExportConfig {
        node,
        pool: pool.to_owned(),
        pool_shared: false,
        agent_sock: agent.to_owned(),
        nbd_unix: PathBuf::new(),
        nbd_tcp: None,
        nbd_tls: None,
        nbd_access: std::collections::BTreeMap::new(),
        unique_cache_bytes: 0,
        writeback_bytes: 0,
        locks_reads: false,
    };
}

/// Implements exactly the methods that [`Export`] required.
struct Disk(Arc<Volume>);

fn failed(error: &RequestError) -> ExportError {
    ExportError::new(ErrorKind::Io, error.to_string())
}

fn unsupported<T>() -> Result<T, ExportError> {
    Err(ExportError::new(ErrorKind::NotSupported, "not supported"))
}

impl Export for Disk {
    fn size_bytes(&self) -> u64 {
        self.0.size_bytes()
    }
    fn try_read(&self, _: u64, _: &mut [u8]) -> Attempt {
        Attempt::WouldBlock
    }
    fn try_write(&self, _: u64, _: &[u8]) -> Attempt {
        Attempt::WouldBlock
    }
    async fn read(&self, offset: u64, len: usize) -> Result<Bytes, ExportError> {
        self.0.read(offset, len).await.map_err(|error| failed(&error))
    }
    async fn write(&self, offset: u64, data: Bytes) -> Result<(), ExportError> {
        self.0.write(offset, data, false).await.map_err(|error| failed(&error))
    }
    async fn flush(&self) -> Result<(), ExportError> {
        self.0.flush().await.map_err(|error| failed(&error))
    }
    async fn trim(&self, offset: u64, len: u64) -> Result<(), ExportError> {
        self.0.trim(offset, len, false).await.map_err(|error| failed(&error))
    }
    async fn write_zeroes(&self, _: u64, _: u64, _: Zeroing) -> Result<(), ExportError> {
        unsupported()
    }
    async fn cache(&self, _: u64, _: u64) -> Result<(), ExportError> {
        Ok(())
    }
    async fn block_status(&self, _: u64, len: u64, _: usize) -> Result<Vec<BlockExtent>, ExportError> {
        Ok(vec![BlockExtent { len, hole: false, zero: false }])
    }
    async fn changed(&self, _: &Bitmap, _: u64, _: u64, _: usize) -> Result<Vec<ChangedExtent>, ExportError> {
        unsupported()
    }
    async fn changed_last(&self, _: u64, _: u64, _: usize) -> Result<Vec<ChangedExtent>, ExportError> {
        unsupported()
    }
}

/// Implements exactly the methods that [`Storage`] required.
#[derive(Clone)]
struct Wrapped<S>(S);

macro_rules! forward {
    ($($name:ident($($argument:ident: $type:ty),*) -> $result:ty;)*) => {
        $(async fn $name(&self, $($argument: $type),*) -> Stored<$result> { self.0.$name($($argument),*).await })*
    };
}

impl<S: Storage> Storage for Wrapped<S> {
    type File = S::File;
    type Dir = S::Dir;

    forward! {
        open(path: &str, access: Access) -> S::File;
        open_origin(path: &str) -> S::File;
        create(path: &str) -> S::File;
        create_dir(path: &str) -> ();
        list(path: &str) -> Vec<String>;
        stat(path: &str) -> Stat;
        stat_file(file: &S::File) -> Stat;
        unlink(path: &str) -> ();
        remove_dir(path: &str) -> ();
        link(from: &str, to: &str) -> ();
        rename(from: &str, to: &str) -> ();
        open_dir(path: &str) -> S::Dir;
        sync_dir(dir: &S::Dir) -> ();
        read(file: &S::File, offset: u64, len: usize) -> Bytes;
        next_data(file: &S::File, offset: u64) -> Option<u64>;
        write(file: &S::File, offset: u64, data: Bytes) -> ();
        sync(file: &S::File) -> ();
        set_len(file: &S::File, len: u64) -> ();
        reserve(file: &S::File, offset: u64, len: u64) -> ();
        punch(file: &S::File, offset: u64, len: u64) -> ();
        try_lock(file: &S::File) -> bool;
        unlock(file: &S::File) -> ();
        free_bytes() -> u64;
    }

    fn read_now(&self, file: &S::File, offset: u64, len: usize) -> Stored<Bytes> {
        self.0.read_now(file, offset, len)
    }
}
