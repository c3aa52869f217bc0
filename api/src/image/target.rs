//! The new volume of an import, as an NBD export for qemu-img to write.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use csnap_client::{RequestError, Volume};
use csnap_nbd::shell::serve::serve_one;
use csnap_nbd::{
    Bitmap, Bitmaps, BlockExtent, ErrorKind, Export, ExportError, ExportInfo, Exports, Listed, OpenError,
    Zeroing,
};
use tokio::net::UnixStream;
use tokio::sync::watch;

/// Serves `volume` under every export name, until the client disconnects. The volume stays attached. Returns the volume's first failure.
pub(super) async fn serve(volume: Arc<Volume>, stream: UnixStream) -> Result<(), RequestError> {
    let ((_never, stopped), target) = (watch::channel(None), Target(volume, Arc::default()));
    serve_one(stream, &target, stopped).await;
    target.1.get().cloned().map_or(Ok(()), Err)
}

#[derive(Clone)]
struct Target(Arc<Volume>, Arc<OnceLock<RequestError>>);

impl Target {
    fn failed(&self, error: RequestError) -> ExportError {
        ExportError::new(ErrorKind::Io, self.1.get_or_init(|| error).to_string())
    }
}

impl Exports for Target {
    type Export = Self;

    async fn list(&self) -> Result<Vec<Listed>, OpenError> {
        Ok(Vec::new())
    }

    async fn info(&self, name: &str) -> Result<ExportInfo, OpenError> {
        Ok(ExportInfo {
            name: name.to_owned(),
            description: String::new(),
            size_bytes: self.size_bytes(),
            read_only: false,
            block_min: 1,
            block_preferred: 4096,
            multi_conn: false,
            fast_zero: false,
        })
    }

    async fn bitmaps(&self, _: &str, _: &Bitmaps) -> Result<Vec<Bitmap>, OpenError> {
        Ok(Vec::new())
    }

    async fn open(&self, name: &str) -> Result<(ExportInfo, Arc<Self>), OpenError> {
        Ok((self.info(name).await?, Arc::new(self.clone())))
    }

    async fn release(&self, _: Arc<Self>) {}
}

impl Export for Target {
    fn size_bytes(&self) -> u64 {
        self.0.size_bytes()
    }

    async fn read(&self, offset: u64, len: usize) -> Result<Bytes, ExportError> {
        self.0.read(offset, len).await.map_err(|error| self.failed(error))
    }

    async fn write(&self, offset: u64, data: Bytes) -> Result<(), ExportError> {
        self.0.write(offset, data, false).await.map_err(|error| self.failed(error))
    }

    async fn flush(&self) -> Result<(), ExportError> {
        self.0.flush().await.map_err(|error| self.failed(error))
    }

    async fn trim(&self, offset: u64, len: u64) -> Result<(), ExportError> {
        self.0.trim(offset, len, false).await.map_err(|error| self.failed(error))
    }

    async fn write_zeroes(&self, offset: u64, len: u64, how: Zeroing) -> Result<(), ExportError> {
        self.0.write_zeroes(offset, len, false, how.may_punch).await.map_err(|error| self.failed(error))
    }

    async fn block_status(&self, _: u64, len: u64, _: usize) -> Result<Vec<BlockExtent>, ExportError> {
        Ok(vec![BlockExtent { len, hole: false, zero: false }])
    }
}
