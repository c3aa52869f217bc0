//! Serves one attached volume to a child process, such as qemu-img.

use std::sync::Arc;

use csnap_client::{Operator, Volume};
use tokio::sync::{Mutex, watch};

use super::lookup::Found;
use super::volume::{Behind, VolumeExport};
use crate::export::{Bitmap, Bitmaps, ExportInfo, Exports, Listed, OpenError};
use crate::shell::listen::Stream;
use crate::shell::serve::serve_one;

/// Serves `volume` under every export name, until the client disconnects. The volume stays attached.
pub async fn serve_volume(volume: Arc<Volume>, operator: Operator, stream: impl Stream) {
    let geometry = volume.geometry();
    let info = Found { identity: geometry.into(), size_bytes: geometry.size_bytes, zeroes_fast: false }
        .describe(&geometry.target);
    let (_never, stopped) = watch::channel(None);
    let export = VolumeExport::new(
        Behind::Fixed(volume),
        None,
        Arc::new(Mutex::new(operator)),
        None,
        false,
        csnap_proto::message::label::SECTOR_BYTES_DEFAULT,
        Arc::default(),
    );
    serve_one(stream, &Single(info, Arc::new(export)), stopped).await;
}

struct Single(ExportInfo, Arc<VolumeExport>);

impl Exports for Single {
    type Export = VolumeExport;

    async fn list(&self) -> Result<Vec<Listed>, OpenError> {
        Ok(Vec::new())
    }

    async fn info(&self, _: &str) -> Result<ExportInfo, OpenError> {
        Ok(self.0.clone())
    }

    async fn bitmaps(&self, _: &str, _: &Bitmaps) -> Result<Vec<Bitmap>, OpenError> {
        Ok(Vec::new())
    }

    async fn open(&self, _: &str) -> Result<(ExportInfo, Arc<VolumeExport>), OpenError> {
        Ok((self.0.clone(), self.1.clone()))
    }

    async fn release(&self, _: Arc<VolumeExport>) {}
}
