//! What the server's map of chunks costs, at sizes that no disk here holds: no data is written, but records, journal, checkpoints and
//! takeovers are those of a server.
//!
//! `cargo run --release -p csnap-map` prints a table; `--chunks 64M` is a volume of 1 TiB in chunks of 16 KiB. Times of a shared machine
//! drift; memory does not.

#![allow(clippy::disallowed_methods, reason = "tests read their own files and programs whole")]

mod map;

use std::hint::black_box;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::Parser;
use csnap_proto::{Chunk, ChunkRange, Term};
use csnap_server::state::State;
use tokio::task::LocalSet;

use self::map::{Map, Random, open};

const LOOKS: u32 = 100_000;

#[derive(Parser)]
#[command(about = "Measures the server's map of chunks")]
struct Cli {
    /// Chunks of the volume, each of which is written after a snapshot; with K or M.
    #[arg(long, default_value = "4M", value_parser = count)]
    chunks: u64,
    /// Chunks of a larger volume, over which writes are spread: at random, or with `--snapshots 0` evenly.
    #[arg(long, value_parser = count)]
    volume: Option<u64>,
    /// Snapshots between which random writes fall; 0 for none of those.
    #[arg(long, default_value_t = 1000)]
    snapshots: u64,
    /// What the map may have in memory, bytes; with K or M.
    #[arg(long, default_value = "64M", value_parser = count)]
    cache: u64,
    /// Where the pools are made.
    #[arg(long, default_value = "target")]
    dir: PathBuf,
    /// Only begin to serve the pool there, and say what that takes.
    #[arg(long, hide = true)]
    begin: Option<PathBuf>,
}

impl Cli {
    /// Chunks of the volume.
    fn all(&self) -> u64 {
        self.volume.unwrap_or(self.chunks).max(self.chunks)
    }
}

fn count(text: &str) -> Result<u64, String> {
    let (digits, unit) = match text.as_bytes().last() {
        Some(b'K') => (&text[..text.len() - 1], 1 << 10),
        Some(b'M') => (&text[..text.len() - 1], 1 << 20),
        _ => (text, 1),
    };
    let number: u64 = digits.parse().map_err(|_| "a number, with K or M".to_owned())?;
    number.checked_mul(unit).filter(|count| *count > 0).ok_or_else(|| "a number above 0".to_owned())
}

fn main() -> anyhow::Result<()> {
    let cli = Cli::parse();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    LocalSet::new().block_on(&runtime, async {
        if let Some(pool) = &cli.begin {
            return begin(pool, &cli).await;
        }
        println!(
            "| written after a snapshot | chunks | writes a second | most memory meanwhile, MiB | in the pool, MiB | look-up, µs | \
             put away after {LOOKS} look-ups, µs | copied for a checkpoint, µs | snapshot, µs | clone, µs | \
             another server begins: ms | with, MiB | after {LOOKS} look-ups, MiB | \
             one that stood by takes over: ms | deletes are durable: ms | given back by deletes, chunks a second |"
        );
        println!("|{}", "---|".repeat(16));
        let in_order = if cli.all() == cli.chunks { "all in sequence" } else { "evenly apart, in order" };
        if cli.volume.is_none() || cli.snapshots == 0 {
            measure(in_order, &cli, false).await?;
        }
        if cli.snapshots > 0 {
            measure(&format!("at random, over {} snapshots", cli.snapshots), &cli, true).await?;
        }
        Ok(())
    })
}

async fn measure(what: &str, cli: &Cli, at_random: bool) -> anyhow::Result<()> {
    let pool = tempfile::tempdir_in(&cli.dir)?;
    forget_most()?;
    let start = now();
    let mut map = Map::new(pool.path(), cli.all(), cli.cache).await?;
    if at_random {
        map.write_at_random(cli.chunks, cli.all(), cli.snapshots).await?;
    } else if cli.all() > cli.chunks {
        map.write_apart(cli.chunks, cli.all()).await?;
    } else {
        map.write_all(cli.chunks).await?;
    }
    map.checkpoint().await?;
    map.state.tidy();
    let (written, most) = (start.elapsed(), resident("VmHWM:")?);

    let looked = look_up(&map.state, &map, cli.all());
    let (tidied, ()) = timed(|| map.state.tidy());
    let (copied, copy) = timed(|| map.state.clone());
    drop(copy);
    let snapshotted = now();
    map.snapshot().await?;
    let snapshotted = snapshotted.elapsed();
    let cloned = map.time_clone(cli.all()).await?;
    let (begun, with, after) = begin_elsewhere(pool.path(), cli)?;
    let taken = map.hand_over().await?;
    let per_second = |count: u64, time: Duration| count as f64 / time.as_secs_f64();
    print!(
        "| {what} | {} | {:.0} | {:.0} | {:.0} | {:.2} | {:.0} | {:.0} | {:.0} | {:.0} | {begun} | {with} | {after} | {:.1} | ",
        cli.chunks,
        per_second(cli.chunks, written),
        mib(most),
        mib(map.written_bytes()?),
        micros(looked) / f64::from(LOOKS),
        micros(tidied),
        micros(copied),
        micros(snapshotted),
        micros(cloned),
        micros(taken) / 1000.0,
    );
    std::io::stdout().flush()?;
    let deleting = now();
    map.delete_all().await?;
    print!("{:.1} | ", micros(deleting.elapsed()) / 1000.0);
    let freed = map.reap_all().await?;
    println!("{:.0} |", per_second(freed, deleting.elapsed()));
    Ok(())
}

/// Random chunks of the head, and of a snapshot.
fn look_up(state: &State, map: &Map, chunks: u64) -> Duration {
    let mut random = Random(7);
    let (looked, ()) = timed(|| {
        for _ in 0..LOOKS {
            let chunk = Chunk(random.below(chunks));
            black_box(state.head_map(map.volume, ChunkRange::one(chunk)));
        }
    });
    looked
}

/// Another process begins to serve the same pool: how long that takes, and its memory then and after look-ups.
fn begin_elsewhere(pool: &Path, cli: &Cli) -> anyhow::Result<(String, String, String)> {
    let mut command = Command::new(std::env::current_exe()?);
    let (cache, chunks) = (cli.cache.to_string(), cli.all().to_string());
    let output = command.arg("--begin").arg(pool).args(["--cache", &cache, "--chunks", &chunks]).output()?;
    anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout)?;
    let mut words = text.split_whitespace().map(str::to_owned);
    let mut word = || words.next().context("three numbers");
    Ok((word()?, word()?, word()?))
}

async fn begin(pool: &Path, cli: &Cli) -> anyhow::Result<()> {
    let start = now();
    let mut map = open(pool, Term(1000), cli.cache).await?;
    let (begun, with) = (start.elapsed(), resident("VmRSS:")?);
    let mut random = Random(3);
    for _ in 0..LOOKS {
        let chunk = Chunk(random.below(cli.chunks));
        black_box(map.state.head_map(map.volume, ChunkRange::one(chunk)));
        map.state.tidy();
    }
    println!("{:.1} {:.0} {:.0}", micros(begun) / 1000.0, mib(with), mib(resident("VmHWM:")?));
    Ok(())
}

#[allow(clippy::disallowed_methods, reason = "it measures real time")]
fn now() -> Instant {
    Instant::now()
}

fn timed<T>(run: impl FnOnce() -> T) -> (Duration, T) {
    let start = now();
    let result = run();
    (start.elapsed(), result)
}

/// What this process has in memory, or had at most.
fn resident(which: &str) -> anyhow::Result<u64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix(which)).context("no such line")?;
    Ok(line.trim().trim_end_matches(" kB").parse::<u64>()? << 10)
}

/// From now on the most that it had counts anew.
fn forget_most() -> anyhow::Result<()> {
    Ok(std::fs::write("/proc/self/clear_refs", "5")?)
}

fn micros(time: Duration) -> f64 {
    time.as_secs_f64() * 1e6
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}
