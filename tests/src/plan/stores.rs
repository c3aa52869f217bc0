//! Worlds whose pool is replicated: whole clusters, and small worlds of stores and file clients alone.

use std::time::Duration;

use csnap_storage::Capabilities;
use csnap_storage::sim::{Caching, Rng};
use csnap_store::disk::Sizes;

use super::{Fault, Plan};
use crate::sim::HostId;

/// What befalls a store, mostly the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StoreFault {
    Kill,
    Stop,
    Pause,
    /// It reaches no other store, and its clock may stand still.
    Isolate,
    PowerLoss,
    IoFails,
    Full,
    LoseDisk,
    /// One of its files is damaged, lost, or replaced by an older copy.
    Rot,
    Move,
    /// The same damage, also to a majority. The pool may stop.
    RotAnywhere,
    /// Its directory is put back from an older copy.
    Restore,
    /// It stays down until the others have served without it.
    LoseHost,
    /// The next step of a replacement.
    Members,
    Scrub,
    /// lockd loses the witness's key, as when it begins anew.
    LoseKey,
    /// The key gets an earlier value, as when the lockds' directories are restored.
    RestoreKey,
}

impl StoreFault {
    /// Those with many forms or steps are drawn more often.
    const ALL: [Self; 16] = [
        Self::Kill,
        Self::Stop,
        Self::Pause,
        Self::Isolate,
        Self::PowerLoss,
        Self::IoFails,
        Self::Full,
        Self::LoseDisk,
        Self::Rot,
        Self::Move,
        Self::Rot,
        Self::Rot,
        Self::Restore,
        Self::LoseHost,
        Self::Members,
        Self::Members,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Kill => "store killed",
            Self::Stop => "store restarted",
            Self::Pause => "store stopped",
            Self::Isolate => "store cut off from the others",
            Self::PowerLoss => "store's host lost its power",
            Self::IoFails => "store's read, write or sync failed",
            Self::Full => "store's disk full",
            Self::LoseDisk => "store's disk lost",
            Self::Rot => "store's file damaged",
            Self::RotAnywhere => "store's file damaged, perhaps of a majority",
            Self::Restore => "store restored from an older copy",
            Self::LoseHost => "store lost for long",
            Self::Members => "stores' members changed",
            Self::LoseKey => "witness's key lost",
            Self::RestoreKey => "witness's key restored",
            Self::Scrub => "store scrubbed",
            Self::Move => "stores' leadership moved",
        }
    }
}

/// The stores of a world; none if its pool is a shared disk.
#[derive(Clone, Debug)]
pub struct Stores {
    /// Where each runs.
    pub hosts: Vec<HostId>,
    /// Small, so that journals overflow.
    pub sizes: Sizes,
    pub quorum: usize,
    /// Some writes to the main store take up to this long, microseconds.
    pub slow_apply: u64,
    /// The hosts of the file clients.
    pub clients: Vec<HostId>,
    /// The hosts of the tenants.
    pub tenants: Vec<HostId>,
    /// Otherwise the clients are as in version 2 of the protocol.
    pub has_local_reads: bool,
    /// Two replicas found the group, and the stores ask the lockds.
    pub has_witness: bool,
}

impl Stores {
    /// The seats that found the group. They are an odd number unless there is a witness; a further seat is a spare.
    #[must_use]
    pub fn founders(&self) -> usize {
        if self.has_witness { 2 } else { self.hosts.len().saturating_sub(1) | 1 }
    }

    pub(super) fn none() -> Self {
        Self {
            hosts: Vec::new(),
            sizes: Sizes { segment_bytes: 0, segments: 0, descriptors: 0 },
            quorum: 1,
            slow_apply: 0,
            clients: Vec::new(),
            tenants: Vec::new(),
            has_local_reads: false,
            has_witness: false,
        }
    }
}

impl Plan {
    /// Whether the pool has a write for good once it answers it, as the stores and RADOS do.
    pub(crate) fn are_writes_durable(&self) -> bool {
        !self.stores.hosts.is_empty() || self.capabilities.fence
    }

    /// The same cluster on a replicated pool.
    #[must_use]
    pub fn replicated(self) -> Self {
        let (rng, mut plan) = (&mut Rng::new(self.seed ^ 0x7265_706c), self.with_one_lockd());
        // These are traps in the operations of a shared disk, or faults of that disk.
        let of_shared_disk =
            [Fault::HitTakeover, Fault::HitService, Fault::FreezeTakeover, Fault::SyncFails, Fault::IoFails];
        plan.faults.retain(|fault| !of_shared_disk.contains(fault));
        (plan.pool.shared, plan.work.multi) = (true, Vec::new());
        plan.work.volumes.iter_mut().for_each(|(_, blocks)| *blocks = (*blocks).min(256));
        (plan.storm, plan.fault_every) = (10_000_000, 500_000 + rng.below(2_000_000));
        (plan.work.create_every, plan.work.operate_every) =
            (plan.work.create_every / 3, plan.work.operate_every / 2);
        plan.work.rollback_every /= 3;
        // An exporter is fenced if it stays frozen for longer than its lease while somebody wants its volume.
        if rng.chance(0.4) {
            plan.client_lease = Duration::from_millis(1500);
            plan.faults.extend([Fault::PauseExporter; 4]);
        }
        let faults = draw_faults(rng);
        plan.with_stores(rng, &faults).with_local_reads()
    }

    /// A world of stores, and of clients whose histories are checked.
    #[must_use]
    pub fn of_stores(self) -> Self {
        let rng = &mut Rng::new(self.seed ^ 0x6661_756c);
        let mut faults = draw_faults(rng);
        faults.extend(rng.chance(0.1).then_some(StoreFault::RotAnywhere));
        self.of_stores_with(&faults).with_local_reads()
    }

    /// Two replicas and a witness, under faults of both kinds.
    #[must_use]
    pub fn witnessed(self) -> Self {
        let rng = &mut Rng::new(self.seed ^ 0x7769_746e);
        let mut faults = draw_faults(rng);
        faults.extend([StoreFault::LoseKey, StoreFault::RestoreKey].into_iter().filter(|_| rng.chance(0.3)));
        let mut plan = self.witnessed_with(&faults).with_local_reads();
        plan.faults.extend((0..rng.below(3)).map(|_| Fault::OF_LOCKDS[rng.index(Fault::OF_LOCKDS.len())]));
        plan
    }

    /// The same with these faults of stores. Each of the first two hosts has a store and a lockd, and the third is the witness.
    #[must_use]
    pub fn witnessed_with(self, faults: &[StoreFault]) -> Self {
        let mut plan = self.of_stores_with(faults);
        let spare = faults.contains(&StoreFault::Members).then_some(HostId(3));
        plan.stores.hosts = [HostId(0), HostId(1)].into_iter().chain(spare).collect();
        (plan.stores.has_witness, plan.stores.quorum) = (true, 1);
        (plan.lockds, plan.hosts) = ((0..3).map(HostId).collect(), 4);
        plan.stores.clients = (0..3).map(HostId).collect();
        plan.storm *= 2;
        plan
    }

    /// Clients read from the replica on their own host, if it has one.
    #[must_use]
    pub fn with_local_reads(mut self) -> Self {
        self.stores.has_local_reads = true;
        self
    }

    /// Processes on the replicas' hosts take a file from each other, and read it directly.
    #[must_use]
    pub fn with_tenants(mut self) -> Self {
        self.stores.tenants.clone_from(&self.stores.hosts);
        self.with_local_reads()
    }

    /// The same with these faults of stores.
    #[must_use]
    pub fn of_stores_with(self, faults: &[StoreFault]) -> Self {
        let (rng, weather) = (&mut Rng::new(self.seed ^ 0x6669_6c65), self.weather.clone());
        let mut plan = Self {
            nodes: 0,
            lockds: Vec::new(),
            hosts: 2,
            weather,
            storm: 12_000_000,
            ..Self::calm(self.seed)
        };
        plan.work.volumes.clear();
        let general = [
            Fault::Partition,
            Fault::PartitionOneWay,
            Fault::Cut,
            Fault::SlowDisk,
            Fault::PowerLoss,
            Fault::ClockJumps,
        ];
        plan.faults = (0..rng.below(3)).map(|_| general[rng.index(general.len())]).collect();
        plan.fault_every = 300_000 + rng.below(1_500_000);
        let mut plan = plan.with_stores(rng, faults);
        plan.stores.clients = (0..plan.hosts).map(HostId).collect();
        plan
    }

    fn with_stores(mut self, rng: &mut Rng, faults: &[StoreFault]) -> Self {
        let count = [3, 3, 3, 3, 3, 5, 5, 1 + usize::from(self.seed.is_multiple_of(2))][rng.index(8)];
        let first = if rng.chance(0.7) { 0 } else { self.hosts };
        let seats = count + usize::from(faults.contains(&StoreFault::Members));
        self.stores = Stores {
            hosts: (first..first + seats).map(HostId).collect(),
            sizes: Sizes {
                segment_bytes: (32 << 10) << rng.below(4),
                segments: 8 << rng.below(3),
                descriptors: 512,
            },
            quorum: if rng.chance(0.2) { seats } else { 1 },
            slow_apply: [0, 0, 2_000, 20_000][rng.index(4)],
            clients: Vec::new(),
            tenants: Vec::new(),
            has_local_reads: false,
            has_witness: false,
        };
        self.hosts = self.hosts.max(first + seats);
        (self.capabilities, self.caching) = (Capabilities::ALL, Caching::Coherent);
        self.faults.extend(faults.iter().copied().map(Fault::Store));
        self
    }
}

fn draw_faults(rng: &mut Rng) -> Vec<StoreFault> {
    let mut faults: Vec<_> =
        (0..2 + rng.below(4)).map(|_| StoreFault::ALL[rng.index(StoreFault::ALL.len())]).collect();
    // A scrub lets the damage move on to another replica.
    faults.extend(faults.contains(&StoreFault::Rot).then_some(StoreFault::Scrub));
    faults.push(StoreFault::Isolate);
    faults
}
