//! Checks every object, and finds the backups that damage affects. It marks damaged packs, so that the next backups replace them.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, stream};

use super::reader::Reader;
use super::repository::{Repository, damaged, missing};
use super::{inventory, policy};
use crate::error::damage_apart;
use crate::format::{
    BackupId, Config, Image, IndexName, Map, PackId, Place, Roster, Stage, folder, length_of_first,
};
use crate::{Error, Result};

const PACKS_AT_ONCE: usize = 3;

/// The result of a verification.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Findings {
    /// How many backups were checked.
    pub backups: usize,
    /// One line for each object that is damaged or missing.
    pub faults: BTreeSet<String>,
    /// The images that cannot be restored. A backup without a readable record has `None`.
    pub affected: Vec<(BackupId, Option<Image>)>,
    /// Why damaged packs could not be marked.
    pub unmarked: Option<Error>,
}

/// The packs that a verification reads. Of the others it checks only the lengths, unless they are marked as damaged.
#[derive(Clone, Copy, Debug)]
pub struct Share {
    parts: u64,
    first: u64,
    count: u64,
}

impl Share {
    /// Divides the packs into `parts`, and takes `count` of them from `first` on, in a circle. A pack is always in the same part.
    #[must_use]
    pub fn new(parts: u32, first: u64, count: u64) -> Self {
        let parts = u64::from(parts.max(1));
        Self { parts, first: first % parts, count }
    }

    fn has(self, pack: PackId) -> bool {
        let hash = u32::from_le_bytes(
            *blake3::hash(pack.path().as_bytes()).as_bytes().first_chunk().expect("32 bytes"),
        );
        (u64::from(hash) + self.parts - self.first) % self.parts < self.count
    }
}

struct Verifier<'a> {
    share: Share,
    repository: &'a Repository,
    lengths: BTreeMap<PackId, u64>,
    bad: BTreeMap<PackId, Error>,
    /// By the place of their map, the regions that were tried because of a bad pack.
    is_readable: BTreeMap<Place, bool>,
    findings: Findings,
}

impl Repository {
    /// Unless it `reads_packs`, it checks only the lengths of those that are not marked. `on_progress` gets the bytes that are done, and their total.
    pub async fn verify(
        &self,
        reads_packs: bool,
        on_progress: &(dyn Fn(u64, u64) + Sync),
    ) -> Result<Findings> {
        self.verify_share(Share::new(1, 0, reads_packs.into()), on_progress).await
    }

    /// The same for a share of the packs. It reads every record and index.
    pub async fn verify_share(
        &self,
        share: Share,
        on_progress: &(dyn Fn(u64, u64) + Sync),
    ) -> Result<Findings> {
        // In this order, so that all packs of each backup are in the listing.
        let catalog = self.uncached().catalog().await?;
        let mut verifier = Verifier {
            repository: self,
            share,
            lengths: self.pack_lengths().await?,
            bad: BTreeMap::new(),
            is_readable: BTreeMap::new(),
            findings: Findings {
                backups: catalog.records.len() + catalog.damaged.len(),
                ..Findings::default()
            },
        };
        let (mut to_read, marked) =
            (verifier.lengths.clone(), self.names(folder::DAMAGED, PackId::parse).await?);
        to_read.retain(|pack, _| share.has(*pack) || marked.contains(pack));
        verifier.read_packs(to_read.clone(), on_progress).await?;
        for (id, fault) in catalog.damaged {
            verifier.lose(id, None, &fault);
        }
        for (id, record) in &catalog.records {
            for image in &record.images {
                verifier.check_image(*id, image).await?;
            }
        }
        let mut sound = catalog.records.keys().copied().collect();
        verifier.check_the_rest(&sound).await?;
        self.check_not_swapped().await?;
        let inventories =
            BTreeSet::from_iter(catalog.records.values().map(|record| inventory::name_of(&record.cluster)));
        for name in inventories.into_iter().chain([Roster::NAME, policy::NAME].map(str::to_owned)) {
            verifier.check_register(name).await?;
        }
        // A copy must not make a damaged backup look good.
        for (id, _) in &verifier.findings.affected {
            sound.remove(id);
        }
        self.keep_copies_of(&sound).await;
        verifier.findings.unmarked = verifier.mark().await.err();
        let is_back = |pack: &&PackId| {
            to_read.contains_key(pack)
                && verifier.lengths.contains_key(pack)
                && !verifier.bad.contains_key(pack)
        };
        for pack in marked.iter().filter(is_back) {
            // A mark that stays only costs space.
            let _ = self.store.delete(&[pack.under(folder::DAMAGED)]).await;
        }
        verifier.findings.faults.extend(verifier.bad.values().map(Error::to_string));
        Ok(verifier.findings)
    }

    /// Whether every blob of a pack is authentic. `None` if the pack is gone.
    async fn soundness(self, pack: PackId) -> Result<Option<bool>> {
        let bytes = match damage_apart(self.store.get(&pack.path(), None).await)? {
            Ok(Some(bytes)) => bytes,
            Ok(None) => return Ok(None),
            Err(_) => return Ok(Some(false)),
        };
        let sealer = self.key.of_object(&pack.path());
        let after = |at: &usize| {
            let blob = bytes[*at..].get(..length_of_first(&bytes[*at..])?)?;
            sealer.open(u32::try_from(*at).ok()?, blob).map(|_| at + blob.len())
        };
        Ok(Some(std::iter::successors(Some(0), after).last() == Some(bytes.len())))
    }
}

impl Verifier<'_> {
    fn lose(&mut self, id: BackupId, image: Option<&Image>, fault: &Error) {
        self.findings.faults.insert(fault.to_string());
        self.findings.affected.push((id, image.cloned()));
    }

    async fn read_packs(
        &mut self,
        lengths: BTreeMap<PackId, u64>,
        on_progress: &(dyn Fn(u64, u64) + Sync),
    ) -> Result<()> {
        let (repository, total, mut done) = (self.repository, lengths.values().sum(), 0);
        let read = |(pack, length)| async move {
            (pack, length, repository.host.start(repository.clone().soundness(pack)).await)
        };
        let mut packs = stream::iter(lengths).map(read).buffered(PACKS_AT_ONCE);
        while let Some((pack, length, is_sound)) = packs.next().await {
            match is_sound? {
                Some(true) => {}
                Some(false) => {
                    // The verification may be interrupted. If it is not, it marks again, and reports a failure.
                    let _ = repository.put_empty(pack.under(folder::DAMAGED)).await;
                    self.bad.insert(pack, damaged(&pack.path()));
                }
                None => drop(self.lengths.remove(&pack)),
            }
            done += length;
            on_progress(done, total);
        }
        Ok(())
    }

    async fn check_image(&mut self, id: BackupId, image: &Image) -> Result<()> {
        let reader = damage_apart(self.repository.reader(id, image).await)?;
        let mut bad = BTreeMap::new();
        let packs = reader.as_ref().map(|reader| reader.index.packs.clone()).unwrap_or_default();
        for (pack, of) in &packs {
            let is_unlisted = !self.lengths.contains_key(pack) && !self.bad.contains_key(pack);
            if is_unlisted
                && self.repository.has_pack(&mut self.lengths, *pack, of.bytes).await?
                && self.share.has(*pack)
            {
                self.read_packs([(*pack, 0)].into(), &|_, _| {}).await?;
            }
            match self.lengths.get(pack) {
                Some(length) if *length == u64::from(of.bytes) && !self.bad.contains_key(pack) => {}
                Some(_) => drop(bad.insert(*pack, damaged(&pack.path()))),
                None => drop(bad.insert(*pack, missing(&pack.path()))),
            }
        }
        // It may have been forgotten and pruned meanwhile.
        if reader.is_ok() && bad.is_empty() || !self.repository.is_recorded(id).await? {
            return Ok(());
        }
        match reader {
            Ok(reader) if self.can_read(&reader, &bad).await? => {}
            Ok(_) => self.findings.affected.push((id, Some(image.clone()))),
            Err(fault) => self.lose(id, Some(image), &fault),
        }
        self.bad.append(&mut bad);
        Ok(())
    }

    /// An image may need only the sound frames of its bad packs.
    async fn can_read(&mut self, reader: &Reader, bad: &BTreeMap<PackId, Error>) -> Result<bool> {
        let regions: BTreeSet<u64> = bad.keys().flat_map(|pack| reader.index.regions_of(*pack)).collect();
        let mut span = None;
        for region in regions {
            let place = reader.index.maps[&region];
            let read = async {
                let map = reader.map(&mut span, region).await?;
                // Only the difference is read.
                let sound: Map = map.without(|pack| bad.contains_key(&pack));
                reader.region(region, &map, &sound).await
            };
            let is_readable = match self.is_readable.get(&place) {
                Some(known) => *known,
                None => damage_apart(read.await)?.is_ok(),
            };
            self.is_readable.insert(place, is_readable);
            if !is_readable {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The configuration, and the indexes that no `checked` backup has.
    async fn check_the_rest(&mut self, checked: &BTreeSet<BackupId>) -> Result<()> {
        let repository = self.repository;
        let (mut configs, mut sound) = (BTreeSet::new(), 0);
        for name in Config::NAMES {
            match damage_apart(repository.store.get(name, None).await)? {
                Ok(Some(bytes))
                    if Config::decode(&bytes).is_ok_and(|config| config.fits(&repository.key)) =>
                {
                    configs.insert(bytes.to_vec());
                    sound += 1;
                }
                Ok(None) => drop(self.findings.faults.insert(missing(name).to_string())),
                _ => drop(self.findings.faults.insert(damaged(name).to_string())),
            }
        }
        if sound < Config::NAMES.len() && !repository.key.encrypted {
            // A medium that cannot be written must not hide the other findings.
            let _ = repository.rewrite_config(None).await;
        }
        if configs.len() > 1 {
            self.findings
                .faults
                .insert("config.copy differs from config, and may have an older passphrase".to_owned());
        }
        for name in repository.names(folder::INDEXES, IndexName::parse).await? {
            if (name.stage != Stage::Complete || !checked.contains(&name.backup))
                && let Err(fault) = damage_apart(repository.index(name).await)?
            {
                self.findings.faults.insert(fault.to_string());
            }
        }
        Ok(())
    }

    /// Deletes a damaged one, so that it is made anew. Only the operator knows the policy, and a read error may pass.
    async fn check_register(&mut self, name: String) -> Result<()> {
        let fault = match damage_apart(self.repository.store.get(&name, None).await)? {
            Ok(found)
                if found.as_ref().is_none_or(|object| self.repository.unseal(&name, object).is_some()) =>
            {
                return Ok(());
            }
            Ok(_) if name == policy::NAME => {
                "policy is damaged, so the defaults apply until csnap repo set changes it".to_owned()
            }
            Ok(_) => {
                let _ = self.repository.store.delete(std::slice::from_ref(&name)).await;
                damaged(&name).to_string()
            }
            Err(fault) => fault.to_string(),
        };
        self.findings.faults.insert(fault);
        Ok(())
    }

    async fn mark(&self) -> Result<()> {
        for pack in self.bad.keys() {
            self.repository.put_empty(pack.under(folder::DAMAGED)).await?;
        }
        Ok(())
    }
}
