//! `csnap diff`, `backup`, `send` and `receive`.

use std::fs::Metadata;
use std::io::IsTerminal;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use anyhow::ensure;
use csnap::{
    Backup, BackupOptions, Cluster, Name, ReceiveOptions, Selector, SendOptions, SnapshotRange, Target,
};
use csnap_admin::text::size;
use serde_json::{Value, json};

use crate::output;

pub(crate) async fn diff(
    cluster: &Cluster,
    json: bool,
    from: &Selector,
    to: &Selector,
) -> anyhow::Result<()> {
    let (from, to) = (cluster.resolve(from).await?, cluster.resolve(to).await?);
    let changes = cluster.diff(&from, &to).await?;
    let ranges = changes.ranges.iter().map(|range| (range.start, range.end - range.start));
    if json {
        return output::json(&json!({
            "from": from.to_string(),
            "to": to.to_string(),
            "size_bytes": changes.size_bytes,
            "complete": changes.is_complete,
            "changed_bytes": changes.changed_bytes(),
            "ranges": ranges.map(|(offset, length)| json!({ "offset": offset, "length": length })).collect::<Value>(),
        }));
    }
    let rows: Vec<_> = ranges.map(|(offset, length)| vec![offset.to_string(), length.to_string()]).collect();
    output::print(&output::table(&["OFFSET", "LENGTH"], &rows))
}

/// Whether this process prints to `file`. An empty file does not count, because a backup replaces it.
fn is_output(file: &Path) -> bool {
    let identity = |path: &Path| {
        let found = path.metadata().ok()?;
        if found.file_type().is_block_device() {
            return Some((found.rdev(), 0));
        }
        (found.is_file() && found.len() > 0).then(|| (found.dev(), found.ino()))
    };
    let outputs = ["/dev/stdout", "/dev/stderr"].map(|output| identity(Path::new(output)));
    identity(file).is_some_and(|file| outputs.contains(&Some(file)))
}

pub(crate) async fn backup(
    cluster: &Cluster,
    json: bool,
    snapshot: &Selector,
    file: &Path,
    options: &BackupOptions,
) -> anyhow::Result<()> {
    ensure!(
        !is_output(file),
        "this command's messages would damage the backup; name the file, and do not redirect to it"
    );
    if file == Path::new("-") {
        output::note("this writes a file named -; to write to standard output, use csnap send");
    }
    let target = cluster.resolve(snapshot).await?;
    let Backup { since, full_because, size_bytes, copied_bytes, .. } =
        cluster.backup_with(&target, file, options).await?;
    if json {
        let since = since.as_ref().map(Target::to_string);
        return output::json(
            &json!({ "snapshot": target.to_string(), "since": since, "size_bytes": size_bytes, "copied_bytes": copied_bytes }),
        );
    }
    let how = match since {
        Some(since) => format!("incremental backup since {since}"),
        None => format!("full backup ({})", full_because.unwrap_or_default()),
    };
    output::print(&format!("{target}: {how}, {} of {} copied\n", size(copied_bytes), size(size_bytes)))
}

pub(crate) async fn send(
    cluster: &Cluster,
    what: &SnapshotRange,
    options: SendOptions,
) -> anyhow::Result<()> {
    ensure!(
        !std::io::stdout().is_terminal(),
        "refusing to write a stream to a terminal; redirect it to a file, or pipe it to csnap receive"
    );
    Ok(cluster.send(what, std::io::stdout(), &options).await?)
}

pub(crate) async fn receive(
    cluster: &Cluster,
    json: bool,
    name: &Name,
    options: ReceiveOptions,
) -> anyhow::Result<()> {
    // For a pipe, the sender shows the progress.
    let length = std::fs::metadata("/dev/stdin").ok().filter(Metadata::is_file).map(|file| file.len());
    let received = cluster.receive(name, std::io::stdin(), &options.stream_bytes(length)).await?;
    let deleted: Vec<_> = received.deleted.iter().map(Target::to_string).collect();
    output::done(
        json,
        &json!({ "received": received.snapshot.to_string(), "incremental": received.is_incremental, "deleted": deleted }),
    )
}
