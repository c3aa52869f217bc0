//! `csnap cluster install`. Everything that can be checked is checked before the first file is written.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use csnap_admin::hosts::Hosts;
use csnap_admin::installed::Installed;
use csnap_admin::process::notice;
use csnap_admin::stores::{self, Stores};
use csnap_admin::{fail, group, lockds, pool};
use csnap_agent::NodeConfig;
use csnap_lockd::client::Lockds;
use csnap_proto::message::lock::ReplicaView;
use csnap_proto::{Name, Role};
use csnap_storage::pool::is_directory;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::local::Local;
use super::reach;
use crate::bundle::{Bundle, Shared};
use crate::core::host::Host;
use crate::core::record::{Member, Record};
use crate::core::service::Service;
use crate::machine::applied::Applied;
use crate::machine::files::{self, ADMINISTRATOR, DAEMONS, PUBLIC, Template, write_unless_present};
use crate::machine::services::Manager;
use crate::machine::{address, config, replica_dir, shared_pool};
use crate::wire::Request;

const STORES_ANSWER_WITHIN: Duration = Duration::from_secs(30);

/// A host that is set up.
pub struct Started {
    pub node: Name,
    pub layout: Installed,
    pub daemons: Vec<String>,
    /// What keeps the daemons running, in words.
    pub how: String,
    /// Whether the cluster serves. A new one does once its first hosts are all installed.
    pub is_serving: bool,
}

pub async fn run(bundle: &Path, root: Option<&Path>) -> anyhow::Result<Started> {
    let (bundle, manager) = (Bundle::read(bundle)?, Manager::choose(root)?);
    let (layout, addresses) = (manager.layout(), bundle.cluster.addresses(&bundle.host));
    address::check(&bundle.host, &bundle.cluster.lockds)
        .with_context(|| format!("this bundle is for {}", bundle.host))?;
    check_not_another_node(&bundle, &layout)?;
    let services = Vec::from_iter(addresses.services());
    if services.contains(&Service::STORE) {
        let dir = manager.dir_of(Service::STORE, bundle.cluster.replica_dir.as_deref());
        if !files::config(&layout, &Service::STORE.daemon()).exists() {
            replica_dir::check_not_moved(&dir)?;
        }
        replica_dir::check_is_own(&dir)?;
        replica_dir::check_reserves_space(&dir)?;
    }
    prepare_host(&bundle.host, &bundle.cluster, &manager).await?;
    if !files::config(&layout, "agent").exists() && !layout.is_witness() {
        // The record may have newer addresses than the bundle.
        Applied { addresses: Some(addresses), ..Applied::read(&layout) }.write(&layout)?;
    }
    let how = unpack(&bundle, &services, &manager).await?;
    if let Some(dir) =
        bundle.authority.clone().filter(|dir| dir.join("ca.key").exists() && !layout.record_file().exists())
    {
        Local::new(&layout.run)?.ask_own::<()>(&Request::TakeAuthority { dir, is_install: true }).await?;
    }
    if services.contains(&Service::STORE) {
        found_pool(&layout).await?;
    }
    if services.contains(&Service::Lockd)
        && let Err(error) = Box::pin(readmit_lockd(&bundle, &layout)).await
    {
        notice(format_args!("this host's lockd is not in the group: {error:#}; repeat this command"));
    }
    let founders = bundle.cluster.addresses(&bundle.host);
    let is_serving = reach::wait_for_cluster(&Local::new(&layout.run)?, &founders).await;
    let last = if founders.is_witness { "host" } else { "agent" };
    let daemons = services.iter().map(|service| service.daemon()).chain([last.to_owned()]).collect();
    Ok(Started { node: bundle.host.name, layout, daemons, how, is_serving })
}

/// Checks that an agent could run here. Then creates the daemons' user and the directory for their configuration.
pub(crate) async fn prepare_host(host: &Host, cluster: &Shared, manager: &Manager) -> anyhow::Result<()> {
    let (layout, pool) = (&manager.layout(), Path::new(&cluster.pool));
    let template = Template { layout, addresses: &cluster.addresses(host), settings: &cluster.settings };
    let file = files::config(layout, "agent");
    NodeConfig::parse(&Hosts::default().resolve_in(&template.agent(&cluster.pool, false), &file)?, &file)?;
    let uses_pool = cluster.replica_dir.is_none() && !template.addresses.is_witness;
    let is_unused = uses_pool && shared_pool::check(pool, &cluster.pool_id).await?;
    if let Some((uid, gid)) = manager.create_account().await?.filter(|_| uses_pool && is_directory(pool)) {
        shared_pool::give(pool, is_unused, uid, gid)?;
    }
    std::fs::create_dir_all(&layout.config)
        .with_context(|| format!("cannot create {}", layout.config.display()))?;
    Ok(std::fs::set_permissions(&layout.config, Permissions::from_mode(0o755))?)
}

/// Writes the files that are missing, starts the daemons, and says how.
pub(crate) async fn unpack(
    bundle: &Bundle,
    services: &[Service],
    manager: &Manager,
) -> anyhow::Result<String> {
    let (layout, account, cluster) = (&manager.layout(), manager.account()?, &bundle.cluster);
    let write =
        |path: &Path, text: &str, mode| write_unless_present(path, text, mode, account.map(|(_, gid)| gid));
    write(&layout.config.join("ca.pem"), &bundle.ca, PUBLIC)?;
    for (role, credentials) in bundle.credentials() {
        let file = |extension| files::credential(&layout.config, role, &bundle.host.name, extension);
        write(&file("key"), &credentials.key, if role == Role::Operator { ADMINISTRATOR } else { DAEMONS })?;
        write(&file("pem"), &credentials.cert, PUBLIC)?;
    }
    let template =
        Template { layout, addresses: &cluster.addresses(&bundle.host), settings: &cluster.settings };
    // An old bundle must not bring back a daemon that has moved to another host.
    let is_retired = |file: &Path| !file.exists() && file.with_added_extension("retired").exists();
    for &service in services.iter().filter(|service| !is_retired(&files::config(layout, &service.daemon()))) {
        manager.set_up(service, &manager.dir_of(service, cluster.replica_dir.as_deref()), &template).await?;
        config::check(&files::config(layout, &service.daemon()))?;
    }
    if template.addresses.is_witness {
        files::write_witness_file(layout, &bundle.host)?;
    } else {
        if is_directory(Path::new(&cluster.pool)) {
            manager.wait_for_mount("agent", Path::new(&cluster.pool)).await?;
        }
        shared_pool::remember(layout, &cluster.pool_id)?;
        // The operator may add a fence agent's password.
        write(&files::config(layout, "agent"), &template.agent(&cluster.pool, account.is_some()), DAEMONS)?;
        config::check(&files::config(layout, "agent"))?;
    }
    write(&files::config(layout, "host"), &template.tls(Role::Operator), PUBLIC)?;
    manager.start().await
}

/// The lockd of a reinstalled host is a new replica, which has to take the place of the former one.
async fn readmit_lockd(bundle: &Bundle, layout: &Installed) -> anyhow::Result<()> {
    let addresses =
        join_all(bundle.cluster.lockds.iter().map(|host| address::resolve(host, files::LOCKD_PORT))).await;
    let tls = lockds::load_tls(&files::config(layout, "host"))?;
    let lockds = Lockds::new(addresses.into_iter().flatten().map(Into::into).collect(), Some(tls));
    let (gathered, node) = (group::gather(&lockds).await, &bundle.host.name);
    let is_own = |lockd: &ReplicaView| lockd.node.as_ref() == Some(node);
    let outside = gathered.find(is_own).into_iter().find(|(_, view)| !gathered.is_member(view.own));
    let has_seat = gathered.members().iter().any(is_own);
    if let Some((address, _)) = outside.filter(|_| gathered.leader().is_some() && has_seat) {
        group::add(&lockds, address, node).await?;
    }
    Ok(())
}

/// The host whose store is the last to start creates the pool.
async fn found_pool(layout: &Installed) -> anyhow::Result<()> {
    let agent = files::keys(layout, "agent");
    let pool = Path::new(agent.get("pool").and_then(toml::Value::as_str).unwrap_or_default());
    stores::use_certificate_under(&layout.run, |why| notice(why));
    let Some(stores) = Stores::of_pool(pool) else { return Ok(()) };
    let until = Instant::now() + STORES_ANSWER_WITHIN;
    while !stores.all_answer().await {
        // A store that listens is installed, and may only be slow.
        if !stores.all_listen().await {
            return Ok(());
        }
        if Instant::now() > until {
            notice("not all stores answer; if the pool is new, repeat this command once they do");
            return Ok(());
        }
        sleep(Duration::from_millis(200)).await;
    }
    pool::create_unless_present(pool).await
}

/// Refuses a host that is a node already, unless by this bundle.
fn check_not_another_node(bundle: &Bundle, layout: &Installed) -> anyhow::Result<()> {
    let host = &bundle.host;
    if files::read_json::<Record>(&layout.record_file())
        .is_some_and(|record| record.member(&host.name).is_ok_and(Member::is_dismissed))
    {
        fail!(
            Denied,
            "{} was removed from its cluster; let it join again with csnap cluster token",
            host.name
        );
    }
    let (agent, ca) = (layout.config.join("agent.toml"), layout.config.join("ca.pem"));
    let node = agent
        .exists()
        .then(|| {
            anyhow::Ok(
                NodeConfig::read(&Hosts::default().resolve_in(&config::read(&agent)?, &agent)?, &agent)?.node,
            )
        })
        .transpose()?;
    // Revocation lists may have been appended to either.
    let authority = bundle.ca.split_inclusive("-----END CERTIFICATE-----").next().unwrap_or_default();
    let is_other_witness =
        layout.is_witness() && !files::credential(&layout.config, Role::Node, &host.name, "key").exists();
    if is_other_witness
        || node.is_some_and(|node| node != host.name)
        || (ca.exists() && !config::read(&ca)?.contains(authority))
    {
        fail!(
            Exists,
            "{} belongs to another node or cluster; stop its services, and move it and {} away",
            layout.config.display(),
            layout.state.display()
        );
    }
    Ok(())
}
