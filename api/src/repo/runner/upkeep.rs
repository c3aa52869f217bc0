//! Applies the retention of the schedules, and verifies a share of their repository each night.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use csnap_backup::core::expiry::{Expiry, Rule};
use csnap_backup::core::history::{Found, VolumeKey};
use csnap_backup::core::inventory::Inventory;
use csnap_backup::core::{RepositoryPolicy, Share};
use csnap_backup::shell::System;
use csnap_backup::{ErrorKind, Host, unless_full};
use csnap_proto::Name;
use csnap_proto::message::label::{DRAFT, RESTORED};

use super::label_text;
use super::task::Task;
use crate::repo::census::View;
use crate::repo::handle::Repository;
use crate::repo::properties::{local_ms, source_of};
use crate::repo::state::{Check, UPKEEP, set_on_scheduled};
use crate::session::Session;

const DAY_MS: u64 = 86_400_000;

pub(super) async fn apply_retention(
    session: &mut Session,
    repository: &Repository,
    policy: RepositoryPolicy,
    is_full: bool,
) -> anyhow::Result<()> {
    let (view, pool) = (View::take(session).await?, session.pool_toml().await?.id.to_string());
    let mut rules = BTreeMap::new();
    for Task { volumes, plan, .. } in Task::all(&view, &repository.name) {
        for volume in
            volumes.iter().filter_map(|(_, name)| view.volume(name)).filter(|_| !plan.retention.keeps_all())
        {
            rules.insert(
                VolumeKey { cluster: &pool, id: volume.id.0, created_ms: Some(volume.created.0) },
                Rule::Keep(plan.retention),
            );
        }
    }
    let applied = async {
        if let Some(period_ms) = policy.keep_deleted_ms {
            let members = repository.inventory(session, &pool).await?.volumes;
            for member in members.iter().filter(|member| member.is_deleted_for(period_ms)) {
                rules.insert(member.key(&pool), Rule::ForgetAll);
            }
        }
        if rules.is_empty() && !is_full {
            return Ok(());
        }
        session.during(forget_and_prune(&repository.clone().of_cluster(&pool), &view, &rules)).await
    };
    let result = applied.await;
    let failure = result.as_ref().err().map(|error| label_text("the retention has failed", session, error));
    set_on_scheduled(session, &view, &repository.name, UPKEEP, failure).await.and(result)
}

async fn forget_and_prune(
    repository: &Repository,
    view: &View,
    rules: &BTreeMap<VolumeKey<'_>, Rule>,
) -> anyhow::Result<()> {
    let (history, core, pool) = (repository.history().await?, &repository.core, &repository.origin);
    let rule_of = |it: &Found<'_>| rules.get(&it.volume).copied().filter(|_| it.record.scheduled);
    let Expiry { mut expired, suspects, .. } = core.expiry(&history, &rule_of, local_ms, true).await?;
    if !suspects.is_empty() {
        repository.correct_last_backups(&Vec::from_iter(suspects.iter().map(|id| (*id, None)))).await;
    }
    // An interrupted restore can be resumed for as long as its draft exists.
    for draft in view.volumes.iter().filter(|volume| view.label(volume.id, DRAFT).is_some()) {
        view.label(draft.id, RESTORED).and_then(source_of).map(|(id, _)| expired.remove(&id));
    }
    core.forget_all(&Vec::from_iter(expired)).await?;
    match core.prune(Repository::ABANDONED_AFTER.as_secs() * 1000).await {
        // Then another host prunes, with another key.
        Err(error) if error.kind == ErrorKind::Denied => {}
        pruned => drop(pruned?),
    }
    let backed_up = BTreeSet::from_iter(history.images().into_iter().map(|it| it.volume));
    let drop_deleted = |inventory: &mut Inventory| {
        inventory.volumes.retain(|member| !member.is_deleted_for(0) || backed_up.contains(&member.key(pool)))
    };
    unless_full(core.update_inventory(pool, drop_deleted).await)?;
    ensure!(suspects.is_empty(), "the repository has damaged backups; see csnap repo verify");
    Ok(())
}

/// Once a day in UTC, and again while there is trouble.
pub(super) fn is_verification_due(view: &View, repository: &Name) -> bool {
    Check::last(view, repository)
        .is_none_or(|last| last.at_ms / DAY_MS != System.now_ms() / DAY_MS || !last.trouble.is_empty())
}

/// Reads the shares of all days since the last verification, and records each.
pub(super) async fn verify(
    session: &mut Session,
    repository: &Repository,
    policy: RepositoryPolicy,
) -> anyhow::Result<()> {
    let (view, now_ms) = (View::take(session).await?, System.now_ms());
    if policy.verify_days == 0 {
        return set_on_scheduled(session, &view, &repository.name, &Check::key(&repository.name), None).await;
    }
    let last_ms =
        Check::last(&view, &repository.name).map(|last| last.at_ms).filter(|last_ms| *last_ms <= now_ms);
    let oldest_ms = now_ms.saturating_sub(u64::from(policy.verify_days) * DAY_MS);
    let mut last_ms = last_ms.unwrap_or(now_ms.saturating_sub(DAY_MS)).max(oldest_ms);
    loop {
        let day = last_ms / DAY_MS + 1;
        let next_ms = if day < now_ms / DAY_MS { day * DAY_MS } else { now_ms };
        let result = session
            .during(repository.verify_share(Share::new(
                policy.verify_days,
                day,
                (day <= now_ms / DAY_MS).into(),
            )))
            .await;
        let check = match &result {
            Ok(found) => Check::of(found, next_ms),
            Err(error) => Check { at_ms: last_ms, trouble: label_text("has failed", session, error) },
        };
        check.publish(session, &repository.name).await.and(result)?;
        if next_ms == now_ms {
            return Ok(());
        }
        last_ms = next_ms;
    }
}
