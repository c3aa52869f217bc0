//! Labels, by which programs know their own volumes and snapshots.

use std::collections::BTreeMap;

use csnap_proto::Target;
use csnap_proto::message::label::{self, Creation, ObjectId, RESERVED};
use csnap_proto::message::operate::{OperatorReply, OperatorRequest};
use csnap_proto::message::policy::{PolicyReply, PolicyRequest};

use crate::cluster::Cluster;
use crate::error::{Result, fail, unless_missing};
use crate::session::{Session, unexpected};

/// Up to 32 keys with their values. A key has up to 64 letters, digits and `._-/`, and a value up to 256 bytes of text.
pub type Labels = BTreeMap<String, String>;

impl Cluster {
    /// Sets labels of a volume or snapshot, and removes those whose value is `None`, all at once. Returns the labels that it then has.
    ///
    /// ```no_run
    /// # async fn run(cluster: csnap::Cluster) -> csnap::Result<()> {
    /// cluster.label(&"vm1".parse()?, &[("owner", Some("billing")), ("trial", None)]).await?;
    /// # Ok(()) }
    /// ```
    pub async fn label(&self, target: &Target, changes: &[(&str, Option<&str>)]) -> Result<Labels> {
        changes.iter().try_for_each(|(key, value)| check_one(key, value.unwrap_or_default()))?;
        let changes: BTreeMap<_, _> =
            changes.iter().map(|(key, value)| ((*key).to_owned(), value.map(str::to_owned))).collect();
        check(&changes.keys().map(|key| (key.clone(), String::new())).collect(), 1)?;
        let mut session = self.session().await?;
        let labels = async {
            let of = match target.snapshot {
                Some(_) => session.snapshot(target).await.map(|found| (found.volume, Some(found.epoch)))?,
                None => (session.volume(&target.volume).await?.id, None),
            };
            ask(&mut session, PolicyRequest::Label { of, changes: Vec::from_iter(changes), only_if: None })
                .await
        };
        let labels = labels.await;
        session.finish(labels).await
    }
}

fn check_one(key: &str, value: &str) -> anyhow::Result<()> {
    if key.starts_with(RESERVED) {
        fail!(Invalid, "cannot change the label {key}: keys that begin with {RESERVED} are reserved");
    }
    label::check_one(key, value).or_else(|rule| fail!(Invalid, "the label '{key}' is invalid: {rule}"))
}

fn check(labels: &Labels, objects: usize) -> anyhow::Result<()> {
    labels.iter().try_for_each(|(key, value)| check_one(key, value))?;
    label::check(labels, objects).or_else(|rule| fail!(Invalid, "{rule}"))
}

/// The request that creates a volume or snapshots with these labels.
pub(crate) fn request_for(creation: Creation, labels: &Labels) -> anyhow::Result<OperatorRequest> {
    request_with(creation, labels, Labels::new())
}

/// As [`request_for`], with some of csnap's `own` labels beside the user's.
pub(crate) fn request_with(
    creation: Creation,
    labels: &Labels,
    own: Labels,
) -> anyhow::Result<OperatorRequest> {
    check(labels, creation.objects())?;
    let labels = Labels::from_iter(labels.clone().into_iter().chain(own));
    Ok(creation.labelled(labels))
}

pub(crate) async fn ask(session: &mut Session, request: PolicyRequest) -> anyhow::Result<Labels> {
    match session.policy(request).await? {
        OperatorReply::Policy(PolicyReply::Labels(mut rows)) => Ok(rows.pop().ok_or_else(unexpected)?.1),
        _ => Err(unexpected()),
    }
}

/// Sets or removes one of csnap's own labels, unless its object was deleted.
pub(crate) async fn set(
    session: &mut Session,
    of: ObjectId,
    key: String,
    value: Option<String>,
) -> anyhow::Result<()> {
    let request = PolicyRequest::Label { of, changes: vec![(key, value)], only_if: None };
    unless_missing(ask(session, request).await, true).map(drop)
}

pub(crate) async fn of(session: &mut Session, of: ObjectId) -> anyhow::Result<Labels> {
    ask(session, PolicyRequest::Label { of, changes: Vec::new(), only_if: None }).await
}

/// Those of all volumes, or of all snapshots.
pub(crate) async fn list(
    session: &mut Session,
    of_snapshots: bool,
) -> anyhow::Result<BTreeMap<ObjectId, Labels>> {
    let rows = session.list::<(ObjectId, Labels)>(
        |last| PolicyRequest::LabelList { of_snapshots, after: last.map(|(id, _)| *id) },
        |reply| if let PolicyReply::Labels(rows) = reply { Some(rows) } else { None },
    );
    Ok(rows.await?.into_iter().collect())
}
