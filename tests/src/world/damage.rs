//! Damage to the files of a replica, and the rule that keeps it to a minority.

use csnap_storage::sim::{Rng, SimDisk, SimNode, SimStorage, executor};
use csnap_storage::{Access, BLOCK_BYTES, Result, Storage};
use csnap_store::state::PRIVATE;

use super::{Undo, World};
use crate::model::stores::Backup;

const BLOCK: u64 = BLOCK_BYTES as u64;

/// A voter is damaged only this long after a change of the members, which until then may be known to its disk alone.
const SETTLED_AFTER: u64 = 500_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Damage {
    FlippedBit,
    Zeros,
    Hole,
    Truncation,
    Removal,
    OlderCopy,
}

impl World {
    /// Whether the damaged and lost replicas would still be a minority with this one.
    pub(super) fn may_damage(&self, seat: usize) -> bool {
        let Some(members) =
            self.agreed_members().filter(|_| self.sim.now() > self.sim.stores.changed_at + SETTLED_AFTER)
        else {
            return false;
        };
        let others =
            self.sim.stores.damaged.keys().filter(|other| **other != seat && self.is_member(**other));
        if self.sim.plan.stores.has_witness && members.voters().count() == 2 {
            // The leader notices a change of the key at its next check.
            let is_key_sound = self.sim.now() > self.sim.stores.key_changed_at + 10 * SETTLED_AFTER;
            let is_spare = others.count() == 0 && !self.sim.stores.alone.contains(&seat);
            return is_spare && is_key_sound && self.is_witness_ready();
        }
        // A stopped leader may still hold an order that leaves two voters.
        let is_stopped = |seat| self.store(seat).is_some_and(|(proc, _)| self.sim.is_paused(proc));
        if self.sim.plan.stores.has_witness && self.store_seats().any(is_stopped) {
            return false;
        }
        2 * (others.count() + 1) < members.voters().count()
    }

    /// Notes the damage before it is done. Returns whether it may be done.
    pub(super) fn begin_damage(&mut self, seat: usize, may_overwhelm: bool) -> bool {
        self.note_refilled();
        let Some((id, _)) = self.store(seat).map(|(_, store)| store.progress()) else { return false };
        let is_minority = self.may_damage(seat);
        if is_minority || may_overwhelm {
            self.sim.stores.is_overwhelmed |= !is_minority;
            self.sim.stores.on_damage(seat, id);
        }
        is_minority || may_overwhelm
    }

    /// A replica that votes under a new id has none of its old files.
    fn note_refilled(&mut self) {
        let Some(members) = self.agreed_members() else { return };
        for (seat, old) in self.sim.stores.damaged.clone() {
            let present = self.store(seat).map(|(_, store)| store.progress().0);
            if present.is_some_and(|id| id != old && members.voters().any(|voter| voter == id)) {
                self.sim.stores.damaged.remove(&seat);
            }
        }
    }

    /// Puts another disk in the place of a store's, and starts the store a little later.
    pub(super) fn replace_store_disk(&mut self, seat: usize, disk: SimDisk) {
        self.halt_store(seat);
        disk.set_stepped(true);
        disk.set_buffered();
        let at = self.sim.store_disk(seat);
        (self.seen[at], self.sim.disks[at]) = (disk.operations(), disk);
    }

    fn halt_store(&mut self, seat: usize) {
        let host = self.sim.plan.stores.hosts[seat];
        self.sim.find(host, "store").into_iter().for_each(|proc| self.kill(proc, true));
        let lasts = 10_000 + self.sim.rng.below(1_000_000);
        self.undo_later(lasts, Undo::Light(host));
    }

    pub(super) fn lose_store_disk(&mut self, seat: usize) -> bool {
        let is_struck = self.begin_damage(seat, false);
        if is_struck {
            let empty = SimDisk::new(self.sim.rng.next_u64());
            self.replace_store_disk(seat, empty);
        }
        is_struck
    }

    /// Takes a snapshot of a store's disk, unless there is one of this replica.
    pub(super) fn back_up_store(&mut self, seat: usize) {
        let Some((id, mark)) = self.store(seat).map(|(_, store)| store.progress()) else { return };
        if self.sim.stores.backups.get(&seat).is_none_or(|backup| backup.id != id) {
            let disk = self.sim.disks[self.sim.store_disk(seat)].fork();
            disk.set_capacity(None);
            disk.power_loss(self.sim.rng.next_u64());
            self.sim
                .stores
                .backups
                .insert(seat, Backup { disk, id, mark, claims: self.sim.stores.claims.len() });
        }
    }

    /// The manual promises to recognise a restored replica only if the others have seen it further on, or if the witness has a claim
    /// that was begun after the copy.
    pub(super) fn restore_store(&mut self, seat: usize) -> bool {
        let Some(Backup { id, mark: (run, segment), claims, .. }) = self.sim.stores.backups.get(&seat) else {
            return false;
        };
        let is_witness = |other| {
            let remembered = self.store(other).and_then(|(_, store)| store.remembered_progress(*id));
            other == seat || remembered > Some((*run, segment + 1))
        };
        let has_later_claim =
            self.sim.stores.claims.len() >= claims + 2 && self.sim.stores.key_changed_at == 0;
        let is_known = self.store_seats().filter(|other| self.is_member(*other)).all(is_witness)
            && (has_later_claim || !self.sim.plan.stores.has_witness);
        let is_same = self.store(seat).is_some_and(|(_, store)| store.progress().0 == *id);
        if !(is_known && is_same && !self.sim.stores.is_overwhelmed && self.begin_damage(seat, false)) {
            return false;
        }
        let backup = self.sim.stores.backups.remove(&seat).expect("it was just found");
        self.replace_store_disk(seat, backup.disk);
        true
    }

    /// Damages one file of a replica, or a data file together with its checksums, while its store runs or is down.
    pub(super) fn damage_store(&mut self, seat: usize, may_overwhelm: bool) -> bool {
        use Damage::{FlippedBit, Hole, OlderCopy, Removal, Truncation, Zeros};
        let disk = self.sim.disks[self.sim.store_disk(seat)].clone();
        let rng = &mut self.sim.rng.fork();
        let damage = [FlippedBit, Zeros, Hole, Truncation, Removal, OlderCopy][rng.index(6)];
        let older = self.sim.stores.backups.get(&seat).map(|backup| backup.disk.storage(SimNode(0)));
        if damage == OlderCopy && older.is_none() || !self.begin_damage(seat, may_overwhelm) {
            return false;
        }
        if damage == OlderCopy || rng.chance(0.5) {
            self.halt_store(seat);
        }
        // The manual names the case that this leaves out: the journal's newest records are damaged, and the power fails.
        disk.sync_now(&format!("{PRIVATE}/progress"));
        disk.set_stepped(false);
        let storage = disk.storage(SimNode(0));
        for path in executor::run(choose_files(&storage, rng)) {
            let done = executor::run(inflict(&storage, &path, damage, older.as_ref(), rng));
            self.sim.note(|| format!("DAMAGE {damage:?} in {path} of seat {seat}: {done:?}"));
        }
        disk.set_stepped(true);
        true
    }
}

async fn choose_files(storage: &SimStorage, rng: &mut Rng) -> Vec<String> {
    let kinds: [&[&str]; 8] =
        [&[""], &["journal"], &["journal"], &["files"], &["files"], &["sums"], &["sums"], &["files", "sums"]];
    let dirs = kinds[rng.index(kinds.len())]
        .iter()
        .map(|dir| format!("{PRIVATE}/{dir}").trim_end_matches('/').to_owned());
    let dirs: Vec<String> = dirs.collect();
    let mut names = Vec::new();
    for name in storage.list(&dirs[0]).await.unwrap_or_default() {
        let path = format!("{}/{name}", dirs[0]).replace("/sums/", "/files/");
        let Ok(file) = storage.open(&path, Access::Read).await else { continue };
        // Damage to an empty file shows less.
        let has_data =
            storage.read(&file, 0, 64).await.is_ok_and(|start| start.iter().any(|byte| *byte != 0));
        names.extend(std::iter::repeat_n(name, if has_data { 8 } else { 1 }));
    }
    let Some(name) = names.get(rng.index(names.len().max(1))) else { return Vec::new() };
    dirs.iter().map(|dir| format!("{dir}/{name}")).collect()
}

/// Returns the range that it aimed at.
async fn inflict(
    storage: &SimStorage,
    path: &str,
    damage: Damage,
    older: Option<&SimStorage>,
    rng: &mut Rng,
) -> Result<(u64, u64)> {
    let file = storage.open(path, Access::ReadWrite).await?;
    let size = storage.stat_file(&file).await?.size_bytes;
    // Headers and the first blocks matter most.
    let most = [64, 2 * BLOCK, 5 * BLOCK, 4 << 20][rng.index(4)];
    let at = rng.below(size.min(most).max(1));
    let (start, len) = (at - at % BLOCK, (BLOCK << rng.below(5)).min(size - (at - at % BLOCK)));
    match (damage, older) {
        (Damage::FlippedBit, _) => {
            let byte = storage.read(&file, at, 1).await?.first().copied().unwrap_or(0);
            storage.write(&file, at, vec![byte ^ 1 << rng.below(8)].into()).await?;
        }
        (Damage::Zeros, _) => storage.write(&file, start, (0..len).map(|_| 0).collect()).await?,
        (Damage::Hole, _) => storage.punch(&file, start, len).await?,
        (Damage::Truncation, _) => storage.set_len(&file, at).await?,
        (Damage::OlderCopy, Some(older)) => {
            let (source, mut from) = (older.open(path, Access::Read).await?, 0);
            storage.set_len(&file, 0).await?;
            while let Some(data) = older.next_data(&source, from).await? {
                storage.write(&file, data, older.read(&source, data, BLOCK_BYTES).await?).await?;
                from = data + BLOCK;
            }
            storage.set_len(&file, older.stat_file(&source).await?.size_bytes).await?;
        }
        (Damage::Removal | Damage::OlderCopy, _) => {
            let dir = storage.open_dir(path.rsplit_once('/').map_or("", |(dir, _)| dir)).await?;
            storage.unlink(path).await?;
            storage.sync_dir(&dir).await?;
        }
    }
    storage.sync(&file).await.map(|()| (at, len))
}
