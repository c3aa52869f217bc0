//! Passes a change of the repositories or of the master keys on at once. The host daemons would do so within seconds.

use std::path::Path;

use futures_util::future::join_all;

use super::local::Local;
use crate::wire::Request;

/// Does nothing elsewhere than on a member. A host that does not answer gets the change when it is back.
pub async fn share(dir: &Path) {
    let Ok(local) = Local::new(dir) else { return };
    let (own, members) = (local.own_host(), local.record().map(|record| record.members).unwrap_or_default());
    let refresh = async |name| local.client.ask::<()>(&own, &Request::Refresh(name)).await;
    join_all(members.into_keys().filter(|name| *name != local.node).map(refresh)).await;
}
