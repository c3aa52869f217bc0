//! `csnap key …`

use std::collections::BTreeMap;

use csnap::{Cluster, MasterKey};
use csnap_host::commands::repositories::share;
use serde_json::json;

use super::secrets::passphrase;
use crate::args::key::{Key, NewCopy};
use crate::output;

pub(crate) async fn run(cluster: &Cluster, json: bool, command: Key) -> anyhow::Result<()> {
    csnap_keys::keep_out_of_core_dumps();
    let done = match command {
        Key::List => return list(json, &cluster.master_keys().await?, &cluster.seals()),
        Key::Default { setting } => {
            let is_on = cluster.encrypt_by_default(setting).await?;
            return if json {
                output::json(&json!({ "default": is_on }))
            } else {
                output::print(if is_on { "on\n" } else { "off\n" })
            };
        }
        Key::Init(NewCopy { out, passphrase_file }) => {
            let id = cluster.create_master_key(&out, &passphrase(passphrase_file.as_deref(), true)?).await?;
            output::note(format_args!(
                "keep {} and its passphrase away from this cluster; after the loss of its hosts, only they open the volumes",
                out.display()
            ));
            json!({ "key": id, "file": out })
        }
        Key::Change(NewCopy { out, passphrase_file }) => {
            let passphrase = passphrase(passphrase_file.as_deref(), true)?;
            let id =
                cluster.change_master_key(&out, &passphrase, async || share(cluster.dir()).await).await?;
            output::note(format_args!(
                "keep {} away from this cluster, and add it at any second site; only older streams and copies of the pool still need the old key",
                out.display()
            ));
            json!({ "key": id, "file": out })
        }
        Key::Add { file, passphrase_file } => {
            json!({ "added": cluster.add_master_key(&file, &passphrase(passphrase_file.as_deref(), false)?)? })
        }
        Key::Remove { id } => cluster.remove_master_key(&id).await.map(|()| json!({ "removed": id }))?,
        Key::Seal(consent) => {
            cluster.seal_master_keys_with(consent.into()).map(|()| json!({ "sealed": true }))?
        }
        Key::Export { of, out } => {
            cluster.export_data_key(&of, &out).await.map(|()| json!({ "exported": of, "file": out }))?
        }
    };
    share(cluster.dir()).await;
    output::done(json, &done)
}

fn list(json: bool, keys: &[MasterKey], seals: &BTreeMap<String, String>) -> anyhow::Result<()> {
    if json {
        return output::json(
            &keys
                .iter()
                .map(|key| json!({ "id": key.id, "state": <&str>::from(key.state), "volumes": key.volumes, "seals": seals }))
                .collect(),
        );
    }
    let row =
        |key: &MasterKey| vec![key.id.clone(), <&str>::from(key.state).to_owned(), key.volumes.to_string()];
    output::print(&output::table(&["KEY", "STATE", "VOLUMES"], &Vec::from_iter(keys.iter().map(row))))?;
    if seals.is_empty() {
        return Ok(());
    }
    let hosts = Vec::from_iter(seals.iter().map(|(host, seal)| vec![host.clone(), seal.clone()]));
    output::print(&format!("\n{}", output::table(&["HOST", "SEAL"], &hosts)))
}
