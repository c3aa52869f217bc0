//! `csnap report`

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::Context;
use csnap_admin::{fail, one_line, text};
use csnap_proto::Name;
use futures_util::future::join_all;

use super::local::Local;
use crate::ca;
use crate::core::host::Host;
use crate::machine::dossier::{self, Dossier};
use crate::wire::Request;

/// Returns the archive's path, and why each missing host is missing.
pub async fn write(
    dir: &Path,
    out: Option<PathBuf>,
    release: &str,
) -> anyhow::Result<(PathBuf, BTreeMap<Name, String>)> {
    let (local, now) = (Local::new(dir)?, ca::seconds().unsigned_abs());
    let time = text::utc(SystemTime::UNIX_EPOCH + Duration::from_secs(now));
    let name = format!("csnap-report-{}", time.replace(['-', ':'], ""));
    let out = out.unwrap_or_else(|| format!("{name}.tar.zst").into());
    if out.exists() {
        fail!(Exists, "{} exists; choose another --out", out.display());
    }
    let cannot_write = || format!("cannot write {}", out.display());
    let draft = tempfile::NamedTempFile::new_in(std::path::absolute(&out)?.with_file_name(""));
    let mut archive = tar::Builder::new(zstd::Encoder::new(draft.with_context(cannot_write)?, 0)?);

    // This host needs neither its daemon nor a record.
    let mut others = local.record().map(|record| record.hosts(|_| true)).unwrap_or_default();
    others.retain(|host| host.name != local.node);
    let ask =
        async |host: &Host| (host.name.clone(), local.client.ask::<Dossier>(host, &Request::Dossier).await);
    let (own, answers) =
        tokio::join!(Box::pin(dossier::collect(&local.layout)), join_all(others.iter().map(ask)));

    let (mut summary, mut missing) =
        (format!("csnap {release} on {} at {time}\n", local.node), BTreeMap::new());
    let mut add = |path: String, text: &str| {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(now);
        archive.append_data(&mut header, format!("{name}/{path}"), text.as_bytes()).with_context(cannot_write)
    };
    for (node, answer) in answers.into_iter().chain([(local.node.clone(), Ok(own))]) {
        match answer {
            Ok(files) => files.iter().try_for_each(|(file, text)| add(format!("{node}/{file}"), text))?,
            Err(error) => {
                summary += &format!("{node} is left out: {}\n", one_line(&error));
                missing.insert(node, one_line(&error));
            }
        }
    }
    add("report.txt".to_owned(), &summary)?;
    let finish = || anyhow::Ok(archive.into_inner()?.finish()?.persist_noclobber(&out)?);
    finish().with_context(cannot_write)?;
    Ok((out, missing))
}
