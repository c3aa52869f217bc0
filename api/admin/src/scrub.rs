//! Compares the replicas of a pool. Every replica reads the same range, verifies it, and sends its checksums.
//!
//! Guests go on writing, so replicas may differ for a moment. A block is therefore judged only if the first replica has the same
//! checksum before and after the others are asked, and they have applied all that it had.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use csnap_control::store::{Order, Piece, Response, Role};
use csnap_proto::Name;
use csnap_storage::BLOCK_BYTES;
use csnap_storage::replicated::protocol::{FILE_BYTES_MAX, FileId};
use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep, timeout_at};

use super::stores::{Line, Survey};
use crate::error::fail;

const BLOCK: u64 = BLOCK_BYTES as u64;

/// For one answer, and for a repair.
const PATIENCE: Duration = Duration::from_secs(30);
const REPAIR_WITHIN: Duration = Duration::from_secs(3);
/// Each repair that does not come halves the time for the next, down to this.
const REPAIR_WITHIN_MIN: Duration = Duration::from_millis(200);
const ASK_AGAIN: Duration = Duration::from_millis(10);

/// Further problems are only counted.
const LISTED_MAX: usize = 100;

struct Replica {
    node: Name,
    line: Line,
    repaired_blocks: u64,
    repair_within: Duration,
}

/// The checksums are by offset. Zeros have none.
type Sums = (Piece, BTreeMap<u64, u32>);

impl Replica {
    async fn ask(&mut self, order: Order) -> anyhow::Result<Response> {
        let until = Instant::now() + PATIENCE;
        loop {
            match timeout_at(until, self.line.ask(&order)).await {
                Ok(Ok(Response::Again)) => sleep(ASK_AGAIN).await,
                Ok(Ok(response)) => return Ok(response),
                _ => fail!(
                    Unavailable,
                    "the store of {} has stopped answering; see csnap store show",
                    self.node
                ),
            }
        }
    }

    /// Gives the replica time to repair what it finds damaged.
    async fn sums(&mut self, file: FileId, mut bytes: Range<u64>, at_least: u64) -> anyhow::Result<Sums> {
        let (mut until, mut damaged) = (Instant::now(), None);
        loop {
            let Response::Sums(piece, sums) =
                self.ask(Order::Sums { file, bytes: bytes.clone(), at_least }).await?
            else {
                anyhow::bail!("the store of {} gave an unexpected answer", self.node);
            };
            let before = damaged.replace(piece.damaged.len()).unwrap_or(0);
            if before > piece.damaged.len() {
                self.repaired_blocks += (before - piece.damaged.len()) as u64;
                self.repair_within = REPAIR_WITHIN;
            }
            if before != piece.damaged.len() {
                until = Instant::now() + self.repair_within;
            }
            let is_late = !piece.damaged.is_empty() && Instant::now() > until;
            if is_late {
                self.repair_within = REPAIR_WITHIN_MIN.max(self.repair_within / 2);
            }
            if piece.damaged.is_empty() || is_late {
                return Ok((piece, sums.into_iter().collect()));
            }
            bytes.end = piece.bytes.end;
            sleep(ASK_AGAIN).await;
        }
    }
}

#[derive(Default)]
pub struct Scrub {
    replicas: Vec<Replica>,
    pub checked_bytes: u64,
    pub problems: Vec<String>,
    pub problem_count: usize,
    /// The replicas with a good copy of a block that is damaged on another, or that differs.
    needed: BTreeSet<Name>,
    pub skipped: Vec<String>,
    pub files: usize,
}

impl Scrub {
    /// Of each replica that was compared.
    pub fn repaired_blocks(&self) -> BTreeMap<Name, u64> {
        self.replicas.iter().map(|replica| (replica.node.clone(), replica.repaired_blocks)).collect()
    }

    fn complain(&mut self, problem: String) {
        self.problem_count += 1;
        self.problems.extend((self.problems.len() < LISTED_MAX).then_some(problem));
    }

    /// The first replica's answer, and then the others' as of that or later.
    async fn ask_all(&mut self, file: FileId, bytes: Range<u64>) -> anyhow::Result<Vec<Sums>> {
        let (first, others) = self.replicas.split_first_mut().expect("there is a leader");
        let first = first.sums(file, bytes.clone(), 0).await?;
        let others = try_join_all(
            others.iter_mut().map(|other| other.sums(file, bytes.start..first.0.bytes.end, first.0.index)),
        )
        .await?;
        Ok([first].into_iter().chain(others).collect())
    }

    /// Also beyond the file's end, where damaged checksums would fail reads once the file has grown.
    async fn check_file(&mut self, file: FileId, path: &str) -> anyhow::Result<()> {
        let (mut at, end) = (0, FILE_BYTES_MAX);
        while at < end {
            let all = self.ask_all(file, at..end).await?;
            let bytes = at..all.iter().map(|(piece, _)| piece.bytes.end).min().unwrap_or(end);
            let blocks: BTreeSet<u64> = all
                .iter()
                .flat_map(|(piece, sums)| sums.keys().chain(&piece.damaged))
                .copied()
                .filter(|block| bytes.contains(block))
                .collect();
            for &block in &blocks {
                let damaged =
                    self.replicas.iter().zip(&all).filter(|(_, (piece, _))| piece.damaged.contains(&block));
                let damaged: Vec<_> = damaged.map(|(replica, _)| replica.node.as_str()).collect();
                let sound = self.replicas.iter().filter(|replica| !damaged.contains(&replica.node.as_str()));
                if !damaged.is_empty() {
                    self.needed.extend(sound.map(|replica| replica.node.clone()));
                    self.complain(format!(
                        "{path}: the block at {block} is damaged on {}, and could not be repaired",
                        damaged.join(", ")
                    ));
                } else if differ(&all, block)
                    && let Some(sides) = self.lasting_difference(file, block).await?
                {
                    self.needed.extend(self.replicas.iter().map(|replica| replica.node.clone()));
                    self.complain(format!("{path}: the block at {block} differs between {sides}"));
                }
            }
            (self.checked_bytes, at) =
                (self.checked_bytes + blocks.len() as u64 * BLOCK, bytes.end.max(at + BLOCK));
        }
        Ok(())
    }

    /// The nodes, grouped by their content of the block; `None` if they agree, or a guest is writing it.
    async fn lasting_difference(&mut self, file: FileId, block: u64) -> anyhow::Result<Option<String>> {
        let mut seen = BTreeSet::new();
        for _ in 0..4 {
            let all = self.ask_all(file, block..block + BLOCK).await?;
            seen.insert(all.iter().map(|(_, sums)| sums.get(&block).copied()).collect::<Vec<_>>());
            if !differ(&all, block) || seen.len() > 1 {
                return Ok(None);
            }
            sleep(5 * ASK_AGAIN).await;
        }
        let mut sides = BTreeMap::<_, Vec<&str>>::new();
        seen.iter()
            .flatten()
            .zip(&self.replicas)
            .for_each(|(sum, replica)| sides.entry(sum).or_default().push(replica.node.as_str()));
        Ok(Some(sides.values().map(|nodes| nodes.join("+")).collect::<Vec<_>>().join(" and ")))
    }
}

fn differ(all: &[Sums], block: u64) -> bool {
    all.iter().any(|(_, sums)| sums.get(&block) != all[0].1.get(&block))
}

/// `progress` gets the number of files that are done, and of all.
pub async fn scrub(survey: &Survey, progress: impl Fn(usize, usize)) -> anyhow::Result<Scrub> {
    if survey.leader().is_none() {
        fail!(Unavailable, "{}", survey.outage().unwrap_or_default());
    }
    let mut scrub = Scrub::default();
    for member in survey.members() {
        match member.role {
            Role::Resyncing | Role::Away => scrub.skipped.push(member.node.to_string()),
            role => {
                let replica = Replica {
                    node: member.node.clone(),
                    line: Line::to(member.address).await?,
                    repaired_blocks: 0,
                    repair_within: REPAIR_WITHIN,
                };
                scrub.replicas.insert(if role == Role::Leader { 0 } else { scrub.replicas.len() }, replica);
            }
        }
    }
    // Each replica renews its checkpoint and its journal before it answers.
    let listings = try_join_all(scrub.replicas.iter_mut().map(|replica| replica.ask(Order::Files))).await?;
    let Some(Response::Files(files)) = listings.into_iter().next() else {
        anyhow::bail!("the leader did not list the files")
    };
    for (done, (file, path, _)) in files.iter().enumerate() {
        progress(done, files.len());
        scrub.check_file(*file, path).await?;
    }
    Ok(Scrub { files: files.len(), ..scrub })
}

/// Repairs what can be repaired, and fails if the replica of `node`, which may be away, could have the last good copy of a block.
pub async fn check_is_dispensable(survey: &Survey, node: &Name, otherwise: &str) -> anyhow::Result<()> {
    let Scrub { replicas, needed, problems, .. } = scrub(survey, |_, _| ()).await?;
    if let Some(problem) = problems.first()
        && (needed.contains(node) || replicas.iter().all(|replica| replica.node != *node))
    {
        fail!(Damaged, "{node} may have the last good copy of some data ({problem}); {otherwise}");
    }
    Ok(())
}
