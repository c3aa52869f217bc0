//! `csnap top`: the cluster's state, and the activity of its volumes and disks.

use std::collections::{BTreeMap, VecDeque};
use std::io::IsTerminal;
use std::path::Path;
use std::time::Duration;

use csnap::Severity;
use csnap::observation::{Observation, Site};
use csnap_admin::fail;
use csnap_admin::text::{latency, size};
use csnap_host::commands::traffic::{self, ByNode, Traffic};
use csnap_proto::Name;
use ratatui::Frame;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyModifiers};
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::Stylize;
use ratatui::text::{Line, Text};
use ratatui::widgets::{RenderDirection, Row, Sparkline, Table};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior};

use super::status;

const SAMPLE_EVERY: Duration = Duration::from_secs(1);

/// Between looks at the cluster, which cost the server more than counters cost an exporter.
const OBSERVE_EVERY: Duration = Duration::from_secs(2);

/// Samples of a sparkline: more than a terminal is wide.
const HISTORY_MAX: usize = 512;

const PROBLEMS_SHOWN: usize = 3;

/// The heading and the width of each column between the name and the sparkline.
const COLUMNS: [(&str, u16); 7] = [
    ("NODE", 6),
    ("READS/s", 7),
    ("WRITES/s", 8),
    ("READ/s", 7),
    ("WRITE/s", 7),
    ("LATENCY", 7),
    ("ERRORS", 6),
];

/// One export of one node.
#[derive(Default)]
struct Activity {
    /// The last counters, and when they were read.
    last: Option<(Instant, Traffic)>,
    /// How much each counter grew in a second since the counters before.
    rates: Traffic,
    /// Requests a second, newest first.
    history: VecDeque<u64>,
}

/// By the export's name and its node.
type Activities = BTreeMap<(String, Name), Activity>;

/// Gives the terminal back, however the command ends.
struct Restore;

impl Drop for Restore {
    fn drop(&mut self) {
        let _ = ratatui::try_restore();
    }
}

pub(crate) async fn run(dir: &Path, json: bool) -> anyhow::Result<()> {
    if json || !std::io::stdout().is_terminal() {
        fail!(Invalid, "csnap top needs a terminal; for scripts, use csnap metrics or csnap status --json");
    }
    let site = Site::under(dir)?;
    let (publish, seen) = watch::channel(site.observe().await);
    let observe = async {
        loop {
            tokio::time::sleep(OBSERVE_EVERY).await;
            publish.send_replace(site.observe().await);
        }
    };
    // A host that is down answers late, and must not hold up the keyboard.
    let (count, counts) = mpsc::channel(1);
    let measure = async {
        let mut ticks = tokio::time::interval(SAMPLE_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let began = ticks.tick().await.max(Instant::now());
            let _ = count.send((began, traffic::of_pool(dir).await)).await;
        }
    };
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        ended = show(seen, counts) => ended,
        never = measure => never,
        never = observe => never,
        _ = terminate.recv() => Ok(()),
    }
}

async fn show(
    seen: watch::Receiver<Observation>,
    mut counts: mpsc::Receiver<(Instant, ByNode)>,
) -> anyhow::Result<()> {
    let (mut terminal, _restore) = (ratatui::try_init()?, Restore);
    let (send, mut events) = mpsc::unbounded_channel();
    std::thread::spawn(move || while event::read().is_ok_and(|event| send.send(event).is_ok()) {});
    let mut activities = Activities::new();
    loop {
        terminal.draw(|frame| draw(frame, &seen.borrow(), &activities))?;
        tokio::select! {
            Some((now, counted)) = counts.recv() => activities = sample(activities, now, counted),
            event = events.recv() => match event {
                Some(Event::Key(key)) if matches!((key.code, key.modifiers), (KeyCode::Char('q') | KeyCode::Esc, _) | (KeyCode::Char('c'), KeyModifiers::CONTROL)) => return Ok(()),
                Some(_) => {}
                None => return Ok(()),
            },
        }
    }
}

fn sample(mut before: Activities, now: Instant, counted: ByNode) -> Activities {
    let mut after = Activities::new();
    for (node, exports) in counted {
        for counts in exports.into_iter().flat_map(BTreeMap::into_values) {
            let (key, is_attached) = ((counts.export.clone(), node.clone()), counts.is_attached);
            let mut activity = before.remove(&key).unwrap_or_default();
            activity.add(now, counts);
            if is_attached || activity.history.iter().any(|requests| *requests > 0) {
                after.insert(key, activity);
            }
        }
    }
    after
}

impl Activity {
    fn add(&mut self, now: Instant, new: Traffic) {
        let Some((then, old)) = self.last.replace((now, new.clone())) else { return };
        let millis = u64::try_from((now - then).as_millis()).unwrap_or(u64::MAX).max(1);
        // The counters of a new exporter start at 0.
        let rate = |field: fn(&Traffic) -> u64| {
            let grown = field(&new).checked_sub(field(&old)).unwrap_or(field(&new));
            (grown.saturating_mul(1000) + millis / 2) / millis
        };
        self.rates = Traffic {
            reads: rate(|it| it.reads),
            writes: rate(|it| it.writes),
            read_bytes: rate(|it| it.read_bytes),
            written_bytes: rate(|it| it.written_bytes),
            requests: rate(|it| it.requests),
            micros: rate(|it| it.micros),
            errors: new.errors,
            ..Traffic::default()
        };
        self.history.push_front(self.rates.requests);
        self.history.truncate(HISTORY_MAX);
    }

    /// The cells after the node's. Errors are a total, and the latency is the mean.
    fn cells(&self) -> [String; 6] {
        let Traffic { reads, writes, read_bytes, written_bytes, requests, micros, errors, .. } = self.rates;
        [
            reads.to_string(),
            writes.to_string(),
            size(read_bytes),
            size(written_bytes),
            micros.checked_div(requests).map_or("-".to_owned(), latency),
            errors.to_string(),
        ]
    }
}

fn draw(frame: &mut Frame, seen: &Observation, activities: &Activities) {
    let summary = summary(seen);
    let height = u16::try_from(summary.height() + 1).unwrap_or(u16::MAX);
    let [above, below] =
        Layout::vertical([Constraint::Length(height), Constraint::Fill(1)]).areas(frame.area());
    frame.render_widget(summary, above);

    let mut active: Vec<_> = activities.iter().collect();
    active.sort_by_key(|(_, activity)| std::cmp::Reverse(activity.history.iter().take(10).sum::<u64>()));
    let mut rows: Vec<Vec<String>> = active
        .iter()
        .map(|((target, node), activity)| {
            [target.clone(), node.to_string()].into_iter().chain(activity.cells()).collect()
        })
        .collect();
    for volume in seen
        .status
        .volumes
        .iter()
        .flatten()
        .filter(|volume| !activities.keys().any(|(target, _)| target == volume.name.as_str()))
    {
        let writer = volume.writers().next();
        rows.push(vec![
            volume.name.to_string(),
            writer.map_or("-".to_owned(), |writer| writer.node.to_string()),
        ]);
    }
    let name_width = u16::try_from(rows.iter().map(|row| row[0].len()).max().unwrap_or(0).clamp(6, 32))
        .expect("it was clamped");
    let widths: Vec<u16> = [name_width].into_iter().chain(COLUMNS.map(|(_, width)| width)).collect();
    // A column that does not fit is left out: cut off, a number would read as another.
    let fits = |count: &usize| widths[..*count].iter().map(|width| width + 1).sum::<u16>() <= below.width;
    let widths = widths[..(1..=widths.len()).rfind(fits).unwrap_or(1)].to_vec();
    let table_width = widths.iter().map(|width| width + 1).sum();
    let [table, lines] =
        Layout::horizontal([Constraint::Length(table_width), Constraint::Fill(1)]).areas(below);
    let row = |cells: Vec<String>| {
        Row::new(cells.into_iter().enumerate().map(|(column, cell)| {
            if column < 2 { Line::from(cell) } else { Line::from(cell).right_aligned() }
        }))
    };
    let headings =
        ["VOLUME"].into_iter().chain(COLUMNS.map(|(heading, _)| heading)).map(str::to_owned).collect();
    frame
        .render_widget(Table::new(rows.into_iter().map(row), widths).header(row(headings).reversed()), table);

    let mut areas = lines.rows();
    frame.render_widget(Line::from("REQUESTS/s").reversed(), areas.next().unwrap_or(Rect::ZERO));
    for ((_, activity), area) in active.into_iter().zip(areas) {
        let shown = activity.history.iter().take(area.width.into());
        frame.render_widget(
            Sparkline::default().data(shown).direction(RenderDirection::RightToLeft).cyan(),
            area,
        );
    }
}

fn summary(seen: &Observation) -> Text<'static> {
    let mut text = Text::from(status::summary(&seen.status));
    if let Some(stores) = &seen.status.daemons.stores {
        let disks = stores.members().iter().map(|member| {
            format!("{} {}", member.node, stores.disk_micros(member).map_or("-".to_owned(), latency))
        });
        text.push_line(format!("disks   {}", Vec::from_iter(disks).join(", ")));
    }
    let problems = seen.health().problems;
    if problems.is_empty() {
        text.push_line(Line::from("health  ok").green());
    }
    for problem in problems.iter().take(PROBLEMS_SHOWN) {
        let line = Line::from(format!("health  {problem}"));
        text.push_line(if problem.severity == Severity::Down { line.red() } else { line.yellow() });
    }
    if problems.len() > PROBLEMS_SHOWN {
        text.push_line(format!("health  and {} more; see csnap health", problems.len() - PROBLEMS_SHOWN));
    }
    text
}
