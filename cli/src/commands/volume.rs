//! `csnap volume …`

use std::fmt::Display;
use std::path::Path;

use anyhow::{Context, bail};
use csnap_proto::message::operate::{Attachment, OperatorReply, OperatorRequest, Source, VolumeInfo};
use csnap_proto::message::volume::Head;
use csnap_proto::{ChunkSize, Name, Target};
use serde_json::{Value, json};

use super::origin::{self, Candidate};
use super::{flatten, import, resize};
use crate::args::{Layout, Volume, VolumeCreate};
use crate::image::Format;
use crate::operator::{Session, unexpected};
use crate::{output, pool, size};

pub(crate) async fn run(dir: &Path, json: bool, command: Volume) -> anyhow::Result<()> {
    match command {
        Volume::Create(create) => self::create(dir, json, create).await,
        Volume::List => list(dir, json).await,
        Volume::Show { name } => {
            let volume = ask(dir, OperatorRequest::VolumeShow { name }).await?;
            show(json, &volume)
        }
        Volume::Rename { from, to } => done(dir, OperatorRequest::VolumeRename { from, to }).await,
        Volume::Delete { name } => delete(dir, name).await,
        Volume::Resize { name, size, force } => resize::run(dir, name, size, force).await,
        Volume::Flatten { name } => flatten::run(dir, name).await,
        Volume::Readopt { name, origin } => show(json, &origin::readopt(dir, name, origin).await?),
    }
}

async fn delete(dir: &Path, name: Name) -> anyhow::Result<()> {
    let mut session = Session::open(dir).await?;
    let reply = session.request(OperatorRequest::VolumeDelete { name: name.clone() }).await?;
    session.close().await;
    match reply {
        OperatorReply::Done => {}
        OperatorReply::Volume(doomed) => tell_doomed(&name, "has clones", &doomed.name),
        other => return Err(unexpected(&other)),
    }
    Ok(())
}

/// What was deleted is still there, for those that need it.
pub(super) fn tell_doomed(name: &impl Display, why: &str, now: &impl Display) {
    eprintln!(
        "csnap: {name} {why}: deletion is deferred until nothing depends on it; it is renamed to {now}"
    );
}

async fn create(dir: &Path, json: bool, create: VolumeCreate) -> anyhow::Result<()> {
    let volume = match (&create.origin, &create.from) {
        (Some(_), _) if create.layout == Layout::Thin => {
            bail!("--origin requires the in-place layout; use --from to copy the image into a thin volume")
        }
        (Some(_), _) if create.format.is_some_and(|format| format != Format::Raw) => {
            bail!("--origin adopts only raw images; use --from to convert another format")
        }
        (Some(origin), _) => {
            let Candidate { path, size_bytes, .. } = Candidate::examine(origin, create.format.is_some())?;
            request_create(dir, &create, create.size.unwrap_or(size_bytes), Source::Adopt { path }).await?
        }
        (None, Some(file)) => import::run(dir, &create, file).await?,
        (None, None) => {
            let size_bytes = create.size.context("clap requires --size here")?;
            let source = if create.layout == Layout::Thin { Source::Thin } else { Source::Empty };
            request_create(dir, &create, size_bytes, source).await?
        }
    };
    size::warn_if_unaligned(volume.size_bytes);
    show(json, &volume)
}

async fn request_create(
    dir: &Path,
    create: &VolumeCreate,
    size_bytes: u64,
    source: Source,
) -> anyhow::Result<VolumeInfo> {
    let mut session = Session::open(dir).await?;
    let chunk = pool::chunk_for(&session.agent, create.chunk, create.layout, size_bytes).await?;
    let name = create.name.clone();
    let reply = session.request(OperatorRequest::VolumeCreate { name, size_bytes, chunk, source }).await?;
    session.close().await;
    volume_of(reply)
}

/// Makes a volume that holds what a snapshot does, and shares it.
pub(crate) async fn clone(dir: &Path, json: bool, of: Target, name: Name) -> anyhow::Result<()> {
    let mut session = Session::open(dir).await?;
    // The snapshot's size and chunks.
    let (size_bytes, chunk) = (0, ChunkSize::THIN);
    let (parent, source) = (of.volume.clone(), Source::Clone { of });
    let was_in_place = session.volume(&parent).await?.head == Head::Pool;
    let reply = session.request(OperatorRequest::VolumeCreate { name, size_bytes, chunk, source }).await?;
    if was_in_place && session.volume(&parent).await.is_ok_and(|now| now.head != Head::Pool) {
        output::note(format_args!(
            "converted {parent} from in-place to thin, to share its data; it is no longer a single raw image"
        ));
    }
    session.close().await;
    show(json, &volume_of(reply)?)
}

async fn ask(dir: &Path, request: OperatorRequest) -> anyhow::Result<VolumeInfo> {
    let mut session = Session::open(dir).await?;
    let reply = session.request(request).await?;
    session.close().await;
    volume_of(reply)
}

fn volume_of(reply: OperatorReply) -> anyhow::Result<VolumeInfo> {
    match reply {
        OperatorReply::Volume(volume) => Ok(volume),
        other => Err(unexpected(&other)),
    }
}

async fn done(dir: &Path, request: OperatorRequest) -> anyhow::Result<()> {
    let mut session = Session::open(dir).await?;
    session.done(request).await?;
    session.close().await;
    Ok(())
}

async fn list(dir: &Path, json: bool) -> anyhow::Result<()> {
    let mut session = Session::open(dir).await?;
    let volumes = session.volumes().await?;
    session.close().await;
    if json {
        return output::json(&volumes.iter().map(as_json).collect());
    }
    let row = |volume: &VolumeInfo| {
        vec![
            volume.name.to_string(),
            size::show(volume.size_bytes),
            size::show(volume.chunk.bytes()),
            volume.snapshots.to_string(),
            size::show(volume.store_bytes),
            attached_to(&volume.attached),
        ]
    };
    let rows: Vec<_> = volumes.iter().map(row).collect();
    output::print(&output::table(&["NAME", "SIZE", "CHUNK", "SNAPSHOTS", "STORE", "ATTACHED"], &rows))
}

fn show(json: bool, volume: &VolumeInfo) -> anyhow::Result<()> {
    if json {
        return output::json(&as_json(volume));
    }
    let mut rows = vec![
        ("name", volume.name.to_string()),
        ("size", size::show(volume.size_bytes)),
        ("layout", layout_of(volume).to_owned()),
        ("chunk", size::show(volume.chunk.bytes())),
        ("snapshots", volume.snapshots.to_string()),
        ("store", size::show(volume.store_bytes)),
        ("attached", attached_to(&volume.attached)),
        ("head", head_of(volume)),
    ];
    rows.extend(clone_of(volume).map(|of| ("clone of", of)));
    rows.extend(volume.blocked.clone().map(|why| ("blocked", why)));
    let lines: Vec<_> = rows.iter().map(|(key, value)| format!("{key:<10} {value}\n")).collect();
    output::print(&lines.concat())
}

/// Who has it, in a word or two.
pub(crate) fn attached_to(attached: &[Attachment]) -> String {
    let one = |a: &Attachment| {
        let what = a.snapshot.as_ref().map(|snapshot| format!("@{snapshot} ")).unwrap_or_default();
        let lost = if a.present { "" } else { " (lost)" };
        format!("{what}{}:{}{lost}", a.node, a.pid)
    };
    if attached.is_empty() { "-".to_owned() } else { attached.iter().map(one).collect::<Vec<_>>().join(", ") }
}

pub(crate) fn layout_of(volume: &VolumeInfo) -> &'static str {
    match volume.head {
        Head::Thin { .. } => "thin",
        Head::Pool | Head::Adopted { .. } => "in-place",
    }
}

fn clone_of(volume: &VolumeInfo) -> Option<String> {
    match &volume.head {
        Head::Thin { clone_of, .. } => clone_of.as_ref().map(Target::to_string),
        Head::Pool | Head::Adopted { .. } => None,
    }
}

fn head_of(volume: &VolumeInfo) -> String {
    let adopted = volume.head.adopted_path();
    adopted.map_or_else(|| format!("head/{}", volume.id.file_name()), str::to_owned)
}

/// A volume as scripts see it.
pub(crate) fn as_json(volume: &VolumeInfo) -> Value {
    json!({
        "id": volume.id.file_name(),
        "name": volume.name,
        "size_bytes": volume.size_bytes,
        "layout": layout_of(volume),
        "clone_of": clone_of(volume),
        "chunk_bytes": volume.chunk.bytes(),
        "origin": volume.head.adopted_path(),
        "created_ms": volume.created.0,
        "snapshots": volume.snapshots,
        "epoch": volume.epoch.0,
        "store_bytes": volume.store_bytes,
        "attached": volume.attached.iter().map(attachment_json).collect::<Vec<_>>(),
        "blocked": volume.blocked,
    })
}

/// A session of a volume or snapshot as scripts see it.
pub(crate) fn attachment_json(a: &Attachment) -> Value {
    json!({
        "session": a.session.to_string(),
        "node": a.node,
        "pid": a.pid,
        "snapshot": a.snapshot,
        "present": a.present,
    })
}
