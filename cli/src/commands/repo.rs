//! `csnap repo …`, `csnap backup --repo` and `csnap restore`.

use std::collections::BTreeMap;
use std::time::Duration;

use csnap::{
    BackedUp, Cluster, Location, Name, Pruned, Repository, RepositoryPolicy, RestoreAllOptions,
    RestoreOptions, Restored, Retention, Selector, StoredBackup, StoredSnapshot, Target,
};
use csnap_admin::fail;
use csnap_admin::text::{exact_size, exact_utc, nbd_uri, size};
use csnap_host::commands::repositories::share;
use serde_json::{Value, json};

use super::secrets;
use crate::args::repo::{Access, Named, Repo, Restore};
use crate::output;

pub(crate) async fn run(cluster: &Cluster, json: bool, command: Repo) -> anyhow::Result<()> {
    match command {
        Repo::Init(access) => add(cluster, json, &access, true).await,
        Repo::Add(access) => add(cluster, json, &access, false).await,
        Repo::List => list(cluster, json),
        Repo::Show { repository, volume } => show(&open(cluster, repository).await?, json, volume).await,
        Repo::Set { name, rate, verify_days, keep_deleted, consent } => {
            let repository = cluster.repository(&name).await?;
            let before = repository.policy().await?;
            let mut policy = before;
            policy.bytes_per_second = rate.or(before.bytes_per_second).filter(|rate| *rate > 0);
            policy.verify_days = verify_days.unwrap_or(before.verify_days);
            policy.keep_deleted_ms =
                keep_deleted.map_or(before.keep_deleted_ms, |period| period.as_millis().try_into().ok());
            if rate.is_some() || verify_days.is_some() || keep_deleted.is_some() {
                repository.set_policy_with(policy, consent.into()).await?;
            }
            print(json, &json!(policy), &describe(policy))
        }
        Repo::Serve { repository, socket } => {
            let (stop, stopped) = tokio::sync::oneshot::channel();
            let (uri, serving) = open(cluster, repository)
                .await?
                .serve_until(&socket, async { stopped.await.unwrap_or(()) })
                .await?;
            let shutdown = csnap_admin::process::shutdown()?;
            print(json, &json!({ "uri": uri }), &format!("serving {}\n", nbd_uri(&uri, "VOL@SNAP")))?;
            tokio::join!(serving, async {
                shutdown.await;
                drop(stop)
            });
            Ok(())
        }
        Repo::Forget { repository, backups, keep, deleted, dry_run } => {
            forget(
                &open(cluster, repository).await?,
                json,
                &backups,
                (!deleted).then(|| keep.retention()),
                dry_run,
            )
            .await
        }
        Repo::Prune { name, abandoned_after } => {
            let Pruned { freed_bytes, kept_bytes, unfinished, pinned, .. } =
                cluster.repository(&name).await?.prune(abandoned_after).await?;
            let counts =
                [("unfinished backups", unfinished), ("forgotten backups that are being read", pinned)];
            let note: String = counts
                .iter()
                .filter(|(_, count)| *count > 0)
                .map(|(what, count)| format!("; {what}: {count}"))
                .collect();
            let shown = json!({ "freed_bytes": freed_bytes, "kept_bytes": kept_bytes, "unfinished": unfinished, "pinned": pinned });
            print(json, &shown, &format!("freed {}, kept {}{note}\n", size(freed_bytes), size(kept_bytes)))
        }
        Repo::Verify { name, quick } => verify(&cluster.repository(&name).await?, json, !quick).await,
        Repo::Passphrase { name, passphrase_file } => {
            let repository = cluster.repository(&name).await?;
            repository.change_passphrase(&secrets::passphrase(passphrase_file.as_deref(), true)?).await?;
            output::done(json, &json!({ "changed": name }))
        }
        Repo::Remove { name, consent } => {
            cluster.remove_repository_with(&name, consent.into()).await?;
            share(cluster.dir()).await;
            output::done(json, &json!({ "removed": name }))
        }
    }
}

fn describe(policy: RepositoryPolicy) -> String {
    let rate = policy.bytes_per_second.map_or("unlimited".to_owned(), exact_size);
    let kept =
        policy.keep_deleted_ms.map_or("forever".to_owned(), |ms| output::interval(Duration::from_millis(ms)));
    format!("rate          {rate}\nverify-days   {}\nkeep-deleted  {kept}\n", policy.verify_days)
}

fn print(json: bool, value: &Value, text: &str) -> anyhow::Result<()> {
    if json { output::json(value) } else { output::print(text) }
}

async fn open(cluster: &Cluster, named: Named) -> anyhow::Result<Repository> {
    Ok(cluster.repository(&named.name).await?.of_cluster(named.cluster.unwrap_or_default()))
}

async fn add(cluster: &Cluster, json: bool, access: &Access, is_new: bool) -> anyhow::Result<()> {
    let (name, location) = (&access.name, secrets::location(access)?);
    let passphrase = (!access.no_encryption)
        .then(|| secrets::passphrase(access.passphrase_file.as_deref(), is_new))
        .transpose()?;
    let cluster = cluster.clone().keep_repositories_to_host(access.this_host);
    if is_new {
        cluster.create_repository(name, &location, passphrase.as_deref()).await?;
    } else {
        cluster.add_repository(name, &location, passphrase.as_deref()).await?;
    }
    share(cluster.dir()).await;
    if is_new && passphrase.is_some() {
        output::note(
            "keep the passphrase away from this cluster: after its loss, nothing can be restored without it",
        );
    }
    output::done(
        json,
        &json!({ "name": name, "location": location.to_string(), "encrypted": passphrase.is_some() }),
    )
}

fn list(cluster: &Cluster, json: bool) -> anyhow::Result<()> {
    let (mut shown, mut rows) = (Vec::new(), Vec::new());
    for name in cluster.repositories()? {
        let location = cluster.repository_location(&name)?;
        let endpoint =
            if let Location::S3 { server, .. } = &location { Some(server.endpoint.clone()) } else { None };
        shown.push(json!({ "name": name, "location": location.to_string(), "endpoint": endpoint }));
        rows.push(vec![name.to_string(), location.to_string(), endpoint.unwrap_or_else(|| "-".to_owned())]);
    }
    print(json, &shown.into(), &output::table(&["NAME", "LOCATION", "ENDPOINT"], &rows))
}

async fn show(repository: &Repository, json: bool, volume: Option<Name>) -> anyhow::Result<()> {
    let (mut backups, stored_bytes) = (repository.backups().await?, repository.stored_bytes().await?);
    if let Some(volume) = volume {
        backups.retain(|backup| {
            backup
                .snapshots
                .iter()
                .any(|snapshot| snapshot.target.volume == volume || snapshot.volume == volume)
        });
    }
    if json {
        let backups: Value = backups.iter().map(backup_json).collect();
        let encrypted = repository.is_encrypted();
        return output::json(
            &json!({ "encrypted": encrypted, "stored_bytes": stored_bytes, "backups": backups }),
        );
    }
    let mut rows = Vec::new();
    for StoredBackup { id, cluster, added_bytes, snapshots, .. } in &backups {
        for (nth, StoredSnapshot { target, created, size_bytes, .. }) in snapshots.iter().enumerate() {
            let added = if nth == 0 { size(*added_bytes) } else { "-".to_owned() };
            rows.push(vec![
                target.to_string(),
                exact_utc(*created),
                exact_size(*size_bytes),
                added,
                id.clone(),
                format!("{cluster:.8}"),
            ]);
        }
    }
    let table = output::table(&["SNAPSHOT", "TAKEN", "SIZE", "ADDED", "BACKUP", "CLUSTER"], &rows);
    let encryption = if repository.is_encrypted() { "encrypted" } else { "not encrypted" };
    output::print(&format!("{table}\n{} stored, {encryption}\n", size(stored_bytes)))
}

fn backup_json(backup: &StoredBackup) -> Value {
    let snapshot = |it: &StoredSnapshot| json!({ "snapshot": it.target.to_string(), "volume": it.volume, "created_ms": output::millis(it.created), "size_bytes": it.size_bytes });
    json!({
        "id": backup.id,
        "cluster": backup.cluster,
        "finished_ms": output::millis(backup.finished),
        "scheduled": backup.is_scheduled,
        "added_bytes": backup.added_bytes,
        "snapshots": backup.snapshots.iter().map(snapshot).collect::<Value>(),
    })
}

/// Without a `rule`, the names are of deleted volumes.
async fn forget(
    repository: &Repository,
    json: bool,
    names: &[String],
    rule: Option<Retention>,
    dry_run: bool,
) -> anyhow::Result<()> {
    let ids = match (rule, names.iter().map(Name::new).collect::<Result<Vec<_>, _>>()) {
        (Some(rule), _) if rule.keeps_all() => repository.identify(names).await?,
        (Some(rule), Ok(volumes)) => repository.expired(&volumes, rule).await?,
        (None, Ok(volumes)) => repository.of_deleted(&volumes).await?,
        (_, Err(_)) => {
            fail!(Invalid, "with --keep or --deleted, name volumes instead of snapshots or patterns")
        }
    };
    let all: BTreeMap<_, _> =
        repository.backups().await?.into_iter().map(|it| (it.id, it.snapshots)).collect();
    if !dry_run {
        repository.forget(&ids).await?;
    }
    for id in &ids {
        if !json {
            let snapshots: String =
                all.get(id).into_iter().flatten().map(|it| format!(" {}", it.target)).collect();
            output::print(&format!("{} {id}{snapshots}\n", if dry_run { "would forget" } else { "forgot" }))?;
        }
    }
    output::done(json, &json!({ if dry_run { "forgets" } else { "forgotten" }: ids }))
}

async fn verify(repository: &Repository, json: bool, reads_data: bool) -> anyhow::Result<()> {
    let found = repository.verify(reads_data).await?;
    let (mut lines, mut affected) = (found.faults.clone(), Vec::new());
    for (id, snapshot) in &found.affected {
        let snapshot = snapshot.as_ref().map(Target::to_string);
        affected.push(json!({ "id": id, "snapshot": snapshot }));
        lines.push(format!(
            "cannot be restored: {} in the backup {id}",
            snapshot.as_deref().unwrap_or("anything")
        ));
    }
    lines.push(format!("backups checked: {}; faults: {}\n", found.backups, found.faults.len()));
    print(
        json,
        &json!({ "backups": found.backups, "faults": found.faults, "affected": affected }),
        &lines.join("\n"),
    )?;
    if found.faults.iter().any(|fault| fault.starts_with("config")) {
        output::note(
            "csnap repo passphrase rewrites config and config.copy; without encryption, this command has tried to",
        );
    }
    if !found.faults.is_empty() && found.affected.is_empty() {
        fail!(Damaged, "the repository is damaged, but this host can restore every backup");
    }
    if !found.faults.is_empty() {
        fail!(Damaged, "the repository is damaged; back up again, forget the affected backups, and prune");
    }
    Ok(())
}

pub(crate) async fn backup(
    cluster: &Cluster,
    json: bool,
    snapshots: &[Selector],
    name: &Name,
    rate: Option<u64>,
    consent: csnap::Consent,
) -> anyhow::Result<()> {
    let (mut targets, mut shown, mut text) = (Vec::new(), Vec::new(), String::new());
    for snapshot in snapshots {
        targets.push(cluster.resolve(snapshot).await?);
    }
    for BackedUp { backup, is_new, since, .. } in
        cluster.repository(name).await?.back_up_with(&targets, rate, consent).await?
    {
        let mut value = backup_json(&backup);
        value["new"] = is_new.into();
        for (nth, StoredSnapshot { target, .. }) in backup.snapshots.iter().enumerate() {
            value["snapshots"][nth]["since"] = since.get(target).map(Target::to_string).into();
            text += &match since.get(target) {
                _ if !is_new => format!("{target}: already in the backup {}\n", backup.id),
                Some(base) if base == target => format!("{target}: reuses its earlier backup\n"),
                Some(base) => format!("{target}: incremental since {base}\n"),
                None => format!("{target}: full\n"),
            };
        }
        text.extend(is_new.then(|| format!("backup {}: {} added\n", backup.id, size(backup.added_bytes))));
        shown.push(value);
    }
    print(json, &shown.into(), &text)
}

pub(crate) async fn restore(cluster: &Cluster, json: bool, command: Restore) -> anyhow::Result<()> {
    let repository = open(cluster, Named { name: command.repo, cluster: command.cluster }).await?;
    let options = RestoreOptions::new()
        .name(command.name)
        .suffix(command.suffix.unwrap_or_default())
        .alone(command.alone);
    let restored = match (command.backup, command.to_file) {
        (Some(backup), Some(file)) => {
            let (from, file) = (
                repository.restore_to_file(&backup, &file).await.inspect_err(advise)?.to_string(),
                file.to_string_lossy(),
            );
            return print(
                json,
                &json!({ "file": file, "from": from }),
                &format!("{file}: restored from {from}\n"),
            );
        }
        (Some(backup), None) if !command.all => Box::pin(repository.restore(&backup, &options)).await?,
        (first, _) => {
            let options = RestoreAllOptions::new()
                .patterns(first.into_iter().chain(command.patterns).collect())
                .dry_run(command.dry_run);
            Box::pin(repository.restore_all_with(&options)).await?
        }
    };
    let (mut shown, mut text) = (Vec::new(), String::new());
    for Restored { volume, from, backup, result, .. } in &restored {
        let (new, error) = (*result == Ok(true), result.as_ref().err().map(ToString::to_string));
        shown.push(json!({ "volume": volume, "from": from.to_string(), "backup": backup, "new": new, "error": error }));
        text += &match error {
            None if new && command.dry_run => {
                format!("{volume}: would be restored from {from}, in the backup {backup}\n")
            }
            None if new => format!("{volume}: restored from {from}\n"),
            None => format!("{volume}: exists with {from}, and is left as it is\n"),
            Some(_) if restored.len() == 1 => String::new(),
            Some(error) => format!("{volume}: not restored: {error}\n"),
        };
    }
    print(json, &shown.into(), &text)?;
    Ok(restored.into_iter().try_for_each(|it| it.result.map(drop)).inspect_err(advise)?)
}

fn advise(error: &csnap::Error) {
    if error.code() == csnap::Code::Damaged {
        output::note("run csnap repo verify, so that new backups do not build on the damage");
    }
}
