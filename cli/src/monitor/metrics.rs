//! An observation in Prometheus's text format. `docs/reference.md` lists the metrics.

use std::collections::BTreeMap;
use std::path::Path;

use csnap::observation::{LocalNode, Observation, Site};
use csnap::{Health, Node};
use csnap_admin::PoolName;
use csnap_admin::stores::Survey;
use csnap_proto::Name;
use csnap_proto::requests::Counts;
use csnap_store::message::Role;
use futures_util::future::join_all;
use prometheus::TextEncoder;
use prometheus::proto::{Bucket, Counter, Gauge, Histogram, LabelPair, Metric, MetricFamily, MetricType};

use crate::output;

/// That of one pool, and with the first pool those of the further ones, which get the label `pool`. `dir` has the pool's sockets.
pub(crate) async fn text(site: &Site, dir: &Path) -> anyhow::Result<String> {
    let further = Site::of_further_pools(dir);
    let sites = [(PoolName::FIRST, site)].into_iter().chain(further.iter().map(|(pool, site)| (*pool, site)));
    let observe = async |(pool, site): (PoolName, &Site)| (pool, Box::pin(site.observe()).await);
    let mut all = Families::default();
    for (pool, seen) in join_all(sites.map(observe)).await {
        all.pool = pool;
        if pool.is_first() {
            all.add_host(&seen);
        }
        all.add_cluster(&seen);
        all.add_pool(&seen);
        seen.status.daemons.stores.iter().for_each(|stores| all.add_stores(stores));
        all.add_health(&seen);
        seen.local.iter().for_each(|node| all.add_node(node));
    }
    let family = |(name, (help, kind, metrics)): (&str, (&str, _, _))| {
        let mut family = MetricFamily::default();
        family.set_name(format!("csnap_{name}"));
        family.set_help(help.to_owned());
        family.set_field_type(kind);
        family.set_metric(metrics);
        family
    };
    Ok(TextEncoder::new().encode_to_string(&all.by_name.into_iter().map(family).collect::<Vec<_>>())?)
}

type Labels<'a> = &'a [(&'a str, &'a str)];

#[derive(Default)]
struct Families {
    /// The names lack their prefix.
    by_name: BTreeMap<&'static str, (&'static str, MetricType, Vec<Metric>)>,
    /// The pool that is being added.
    pool: PoolName,
}

impl Families {
    fn add_cluster(&mut self, seen: &Observation) {
        let status = &seen.status;
        self.gauge("server_up", "Whether a server answers.", &[], flag(status.pool.is_some()));
        self.gauge("standby_servers", "Nodes that could take over.", &[], status.standbys().count() as f64);
        if let Some(term) = status.server.term {
            self.gauge("server_term", "The server's term, which grows with each takeover.", &[], term as f64);
        }
        for Node { name: node, state, agent, .. } in
            status.nodes.iter().filter(|node| node.state != csnap::NodeState::Unknown)
        {
            let labels = &[("node", node.as_str())];
            self.gauge(
                "node_up",
                "Whether the node's agent is up.",
                labels,
                flag(*state == csnap::NodeState::Up),
            );
            self.gauge(
                "node_serving",
                "Whether the node has the server.",
                labels,
                flag(status.server.node.as_ref() == Some(node)),
            );
            if let Some(agent) = agent {
                self.gauge(
                    "node_priority",
                    "The node's priority in the election of the server.",
                    labels,
                    agent.priority.into(),
                );
            }
        }
        self.gauge(
            "survivable_host_losses",
            "How many more hosts can fail before guests stop.",
            &[],
            status.survivable_losses() as f64,
        );
    }

    /// What all pools share.
    fn add_host(&mut self, seen: &Observation) {
        let status = &seen.status;
        for (file, expiry) in seen
            .certificates
            .iter()
            .filter_map(|(file, expiry)| Some((file.to_string_lossy(), expiry.as_ref().ok()?)))
        {
            self.gauge(
                "certificate_expiry_timestamp_seconds",
                "When a certificate of this host expires.",
                &[("file", &file)],
                *expiry as f64,
            );
        }
        for (name, state) in status.witnesses() {
            let is_up = flag(state == csnap::NodeState::Up);
            self.gauge("witness_up", "Whether the witness answers.", &[("node", name.as_str())], is_up);
        }
        let has_leader = status
            .daemons
            .lockds
            .as_ref()
            .map_or(status.daemons.lockd.is_some(), |lockds| lockds.leader().is_some());
        self.gauge("lockd_has_leader", "Whether the lock service has a leader.", &[], flag(has_leader));
        if let Some(lockds) = &status.daemons.lockds {
            let (up, voters) = lockds.voters();
            self.gauge("lockd_voters", "Voting lockd replicas.", &[], voters as f64);
            self.gauge("lockd_voters_up", "Voting lockd replicas that answer.", &[], up as f64);
            let term = lockds.views().map(|view| view.replica_term.0).max().unwrap_or(0);
            self.gauge("lockd_term", "lockd's term, which grows with each election.", &[], term as f64);
        }
    }

    fn add_stores(&mut self, stores: &Survey) {
        self.gauge(
            "store_has_quorum",
            "Whether the replicated pool takes writes.",
            &[],
            flag(stores.outage().is_none()),
        );
        if let Ok(view) = &stores.0 {
            self.gauge(
                "store_term",
                "The stores' term, which grows with each election.",
                &[],
                view.term as f64,
            );
        }
        for member in stores.members() {
            let node = ("node", member.node.as_str());
            for role in [Role::Leader, Role::Follower, Role::Resyncing, Role::Away] {
                self.gauge(
                    "store_state",
                    "Whether the replica is in this state.",
                    &[node, ("state", role.into())],
                    flag(member.role == role),
                );
            }
            self.gauge(
                "store_lag_entries",
                "Journal entries that the replica lacks.",
                &[node],
                member.lag_entries as f64,
            );
            if let Some(disk) = stores.vitals(member).map(|vitals| vitals.disk) {
                let help = "Writes to the replica's journal.";
                self.counter("store_disk_writes_total", help, &[node], disk.writes as f64);
                let help = "The time that the replica's disk took for those writes.";
                self.counter("store_disk_write_seconds_total", help, &[node], seconds(disk.micros));
            }
            let Some(replica) = &member.replica else { continue };
            let left =
                replica.resync.map_or(0, |resync| resync.total_bytes.saturating_sub(resync.done_bytes));
            self.gauge(
                "store_free_bytes",
                "Free space of the replica's disk.",
                &[node],
                replica.free_bytes as f64,
            );
            self.gauge(
                "store_resync_left_bytes",
                "What the replica's resync has left to look at.",
                &[node],
                left as f64,
            );
            self.counter(
                "store_copied_bytes_total",
                "Data that resyncs have copied to the replica.",
                &[node],
                replica.copied_bytes as f64,
            );
            self.counter(
                "store_repaired_blocks_total",
                "Damaged blocks that the replica has repaired.",
                &[node],
                replica.repaired_blocks as f64,
            );
        }
    }

    fn add_pool(&mut self, seen: &Observation) {
        let Some(pool) = &seen.status.pool else { return };
        self.gauge("pool_used_bytes", "Space that volumes and snapshots take.", &[], pool.used_bytes as f64);
        self.gauge("pool_held_bytes", "Freed space that cannot be reused yet.", &[], pool.held_bytes as f64);
        if let Some(free) = pool.free_bytes {
            self.gauge("pool_free_bytes", "Free space of the pool's storage.", &[], free as f64);
        }
        for volume in seen.status.volumes.iter().flatten() {
            let labels = &[("volume", volume.name.as_str())];
            self.gauge("volume_size_bytes", "The volume's size.", labels, volume.size_bytes as f64);
            self.gauge("volume_snapshots", "The volume's snapshots.", labels, volume.snapshots as f64);
            self.gauge(
                "volume_snapshot_bytes",
                "Space that only the volume's snapshots hold.",
                labels,
                volume.snapshot_bytes as f64,
            );
            self.gauge(
                "volume_unmerged_layers",
                "Layers of deleted snapshots that wait to be merged.",
                labels,
                seen.unmerged_layers(volume) as f64,
            );
            if let Some(iops) = volume.limits.and_then(|limits| limits.iops) {
                self.gauge(
                    "volume_limit_iops",
                    "The volume's limit of requests per second.",
                    labels,
                    iops as f64,
                );
            }
            if let Some(bytes) = volume.limits.and_then(|limits| limits.bytes_per_second) {
                self.gauge(
                    "volume_limit_bytes_per_second",
                    "The volume's limit of bytes per second.",
                    labels,
                    bytes as f64,
                );
            }
            if let Some(used_bytes) = volume.used_bytes {
                self.gauge(
                    "volume_used_bytes",
                    "Space that the volume and its snapshots take.",
                    labels,
                    used_bytes as f64,
                );
            }
        }
        for (schedule, at) in
            seen.schedules.iter().filter_map(|schedule| Some((schedule, schedule.last_run?)))
        {
            for volume in &schedule.volumes {
                self.gauge(
                    "schedule_last_run_timestamp_seconds",
                    "When the volume's schedule last ran.",
                    &[("volume", volume.as_str())],
                    output::millis(at) as f64 / 1e3,
                );
            }
        }
    }

    fn add_health(&mut self, seen: &Observation) {
        let Health { problems, backups, .. } = seen.health();
        for last in backups {
            self.gauge(
                "backup_age_seconds",
                "The age of the snapshot in the volume's last good backup.",
                &[("volume", last.volume.as_str()), ("repository", last.repository.as_str())],
                last.taken.elapsed().unwrap_or_default().as_secs_f64(),
            );
        }
        for (mirror, volume) in
            seen.mirrors.iter().flat_map(|mirror| mirror.volumes.iter().map(move |it| (mirror, it)))
        {
            let labels = [("mirror", mirror.name.as_str()), ("volume", volume.name.as_str())];
            let (role, state) = (("role", volume.role.into()), ("state", volume.state.into()));
            self.gauge(
                "mirror_state",
                "1 for the volume's role and state in its mirror.",
                &[labels[0], labels[1], role, state],
                1.0,
            );
            if let Some(lag) = volume.lag {
                self.gauge(
                    "mirror_lag_seconds",
                    "The age of the data in the volume's copy.",
                    &labels,
                    lag.as_secs_f64(),
                );
            }
            if let Some((done_bytes, total_bytes)) = volume.progress {
                let left = total_bytes.saturating_sub(done_bytes) as f64;
                self.gauge(
                    "mirror_left_bytes",
                    "What has yet to arrive of the snapshot that the copy receives.",
                    &labels,
                    left,
                );
            }
        }
        for check in Health::checks() {
            let worst = problems
                .iter()
                .find(|problem| problem.check == check)
                .map_or(0, |problem| problem.severity as u8);
            self.gauge(
                "health",
                "The result of a check of csnap health: 0 is well, 1 a warning, 2 down.",
                &[("check", check)],
                worst.into(),
            );
        }
    }

    fn add_node(&mut self, LocalNode { name, details, exporter, .. }: &LocalNode) {
        let node = ("node", name.as_str());
        if let Some(takeovers) = details.as_ref().map(|details| details.takeovers) {
            self.counter(
                "takeovers_total",
                "Changes of the server that the node has seen.",
                &[node],
                takeovers.count as f64,
            );
            self.counter(
                "takeover_seconds_total",
                "Time that the node knew no server during takeovers.",
                &[node],
                seconds(takeovers.total_micros),
            );
            self.gauge(
                "last_takeover_seconds",
                "The same for the last takeover.",
                &[node],
                seconds(takeovers.last_micros),
            );
        }
        for export in exporter.iter().flat_map(|exporter| &exporter.exports) {
            let snapshot = ("snapshot", export.target.snapshot.as_ref().map_or("", Name::as_str));
            for counts in &export.counts {
                let labels = &[
                    node,
                    ("operation", &counts.operation),
                    snapshot,
                    ("volume", export.target.volume.as_str()),
                ];
                self.counter(
                    "requests_total",
                    "NBD and vhost-user requests that were answered.",
                    labels,
                    counts.requests as f64,
                );
                self.counter(
                    "request_errors_total",
                    "NBD and vhost-user requests that failed.",
                    labels,
                    counts.errors as f64,
                );
                self.counter(
                    "request_bytes_total",
                    "The lengths of the NBD and vhost-user requests that succeeded.",
                    labels,
                    counts.bytes as f64,
                );
                self.add(
                    "request_duration_seconds",
                    "Latency of NBD and vhost-user requests in the exporter.",
                    MetricType::HISTOGRAM,
                    labels,
                )
                .set_histogram(histogram(counts));
            }
        }
    }

    fn gauge(&mut self, name: &'static str, help: &'static str, labels: Labels, value: f64) {
        let mut gauge = Gauge::default();
        gauge.set_value(value);
        self.add(name, help, MetricType::GAUGE, labels).set_gauge(gauge);
    }

    fn counter(&mut self, name: &'static str, help: &'static str, labels: Labels, value: f64) {
        let mut counter = Counter::default();
        counter.set_value(value);
        self.add(name, help, MetricType::COUNTER, labels).set_counter(counter);
    }

    /// Labels without a value are left out.
    fn add(
        &mut self,
        name: &'static str,
        help: &'static str,
        kind: MetricType,
        labels: Labels,
    ) -> &mut Metric {
        let pair = |(name, value): &(&str, &str)| {
            let mut pair = LabelPair::default();
            pair.set_name((*name).to_owned());
            pair.set_value((*value).to_owned());
            pair
        };
        let (_, _, metrics) = self.by_name.entry(name).or_insert((help, kind, Vec::new()));
        let pool = ("pool", if self.pool.is_first() { "" } else { self.pool.as_str() });
        metrics.push(Metric::from_label(
            labels.iter().chain([&pool]).filter(|(_, value)| !value.is_empty()).map(pair).collect(),
        ));
        metrics.last_mut().expect("just pushed")
    }
}

fn histogram(counts: &Counts) -> Histogram {
    let bucket = |&(micros, count): &(u64, u64)| {
        let mut bucket = Bucket::default();
        bucket.set_upper_bound(seconds(micros));
        bucket.set_cumulative_count(count);
        bucket
    };
    let mut histogram = Histogram::default();
    histogram.set_bucket(counts.within.iter().map(bucket).collect());
    histogram.set_sample_count(counts.requests);
    histogram.set_sample_sum(seconds(counts.micros));
    histogram
}

fn seconds(micros: u64) -> f64 {
    micros as f64 / 1e6
}

fn flag(is_set: bool) -> f64 {
    u8::from(is_set).into()
}
