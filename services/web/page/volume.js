// One volume: its properties, its family, its schedule, backups, commands and history.

import { choiceField, command, nameField } from "./commands.js";
import { badge, card, faint, h, headings, labelBadges, table } from "./dom.js";
import { holdBadge, tree } from "./family.js";
import { ago, counted, latency, moment, number, size } from "./format.js";

/** A part that is older says so. */
const FRESH_MS = 10_000;

/** @type {(overview: Overview, pool: string) => string} */
const csnapFor = ({ pools }, pool) => pools.find((it) => it.name === pool)?.command ?? "csnap";

/** @type {(volume: Volume, openedAs: string | null, overview: Overview) => Child} */
export function volumePage(volume, openedAs, overview) {
  const { name, pool, blocked, backup_trouble, history, family } = volume;
  const [csnap, now] = [csnapFor(overview, pool), overview.now_ms];
  const age = (/** @type {number} */ known) => now - known > FRESH_MS && h("p.age", {}, badge(`as of ${ago(known, now)}`, "warning"));
  const ofPool = age(overview.pools.find((it) => it.name === pool)?.content?.known_ms ?? now);
  const entries = history?.rows.map((entry) => h("tr", {}, [`${entry.action} ${entry.object}`, moment(entry.time_ms), entry.by].map((text) => h("td", {}, text))));
  return [
    h("h1", {}, name, " ", faint(`in the pool ${pool}`)),
    openedAs !== name && h("p.notice.plain", {}, `This volume was called ${openedAs}.`),
    blocked !== null && h("p.notice.warning", {}, `Blocked: ${blocked}`),
    backup_trouble !== null && h("p.notice.warning", {}, `Its backups are failing: ${backup_trouble}`),
    h("div.grid", {}, card("Properties", ofPool, properties(overview.is_stale ? { ...volume, rate: null } : volume)), card("Schedule and backups", ofPool, protection(volume, now))),
    card("Snapshots and clones", age(Math.min(...family.map((member) => member.list?.known_ms ?? now))) || ofPool, tree(volume, csnap)),
    card("Commands", commands(volume, csnap)),
    card("History", history && age(history.known_ms), entries?.length ? table("History", headings("Action", "Time", "By"), entries) : faint(entries ? "The pool's history has no entry for it." : "Not known.")),
  ];
}

/** @type {(why: string, isGone: boolean, query: URLSearchParams, overview: Overview) => Child} */
export function missingVolumePage(why, isGone, query, overview) {
  const search = query.get("name") ?? "";
  return [
    h("h1", {}, search),
    h("p.notice.warning", {}, why, " ", h("a", { href: `#volumes?${new URLSearchParams({ search })}` }, "Search for the name")),
    isGone && card("Commands", command("See whether the trash has it", [`${csnapFor(overview, query.get("pool") ?? "default")} trash list`])),
  ];
}

/** @type {(volume: Volume, csnap: string) => Child} */
function commands({ name, family, schedule, repositories, known_repositories }, csnap) {
  const rows = (family[0].list?.rows ?? []).filter((row) => !row.is_deleted).reverse();
  // No snapshot or backup is preselected: after a rollback, the newest one may hold the discarded contents.
  const snapshot = choiceField("Snapshot", "SNAPSHOT", rows.map((row) => [row.name, `${row.name}, ${moment(row.created_ms)}`]));
  const preferred = [...repositories.map((it) => it.name), ...known_repositories].find((it) => known_repositories.includes(it));
  const repository = choiceField("Repository", "REPOSITORY", known_repositories.map((it) => [it, it]), preferred);
  const stored = repositories
    .flatMap((it) => it.backups.map((backup) => ({ ...backup, words: `${backup.selector} --repo ${it.name}`, title: `${backup.snapshot}, ${moment(backup.taken_ms)}, in ${it.name}` })))
    .sort((a, b) => b.taken_ms - a.taken_ms);
  const backup = choiceField("Backup", "BACKUP", stored.map((it) => [it.words, it.title]));
  const [taken, clone, restored] = ["Name of the snapshot", "Name of the clone", "Name of the new volume"].map((label) => nameField(label, "NAME"));
  return [
    command("Give it to a QEMU guest", [`${csnap} qemu ${name}`]),
    command("Take a snapshot", [`${csnap} snapshot create ${name}@`, taken], taken),
    command("Grow it", [`${csnap} volume resize ${name} --size +10G`]),
    // The command would change the interval and the count of an existing schedule.
    !schedule && command("Take a snapshot every hour", [`${csnap} schedule set ${name} --every 1h --keep 24`]),
    rows.length > 0 && [
      h("div.fields.divided", { "data-key": "snapshot" }, snapshot.element),
      command("Clone the snapshot", [`${csnap} clone ${name}@`, snapshot, " ", clone], clone),
      command("Roll back to it, once the guest is stopped", [`${csnap} snapshot rollback ${name}@`, snapshot]),
      known_repositories.length > 0 && command("Back it up", [`${csnap} backup ${name}@`, snapshot, " --repo ", repository], repository),
    ],
    stored.length > 0 && [
      h("div.fields.divided", { "data-key": "backup" }, backup.element),
      command("Restore the backup", [`${csnap} restore `, backup, " --alone --as ", restored], restored),
    ],
  ];
}

/** @type {(pairs: [string, Child][]) => Element} */
const facts = (pairs) => h("dl", {}, pairs.filter(([, value]) => value).map(([term, value]) => [h("dt", {}, term), h("dd", {}, value)]));

/** @type {(rate: Rate | null) => Child} */
function activity(rate) {
  if (!rate) return faint("not measured");
  const waiting = rate.waiting_seconds > 0 && badge(`a request has waited for ${latency(rate.waiting_seconds * 1e6)}`, "warning");
  if (rate.requests === 0) return waiting || faint("none");
  return [`${number(rate.reads)} reads/s, ${number(rate.writes)} writes/s, ${size(rate.read_bytes + rate.written_bytes)}/s, ${latency(rate.micros / rate.requests)} `, waiting];
}

/** @type {(volume: Volume) => Element} */
function properties({ size_bytes, used_bytes, snapshot_bytes, layout, owner, created_ms, rate, limits, labels, held_by }) {
  const shown = labelBadges(labels);
  return facts([
    ["Size", `${size(size_bytes)}, ${layout}`],
    ["Used", `${size(used_bytes)}, of which only snapshots hold ${size(snapshot_bytes)}`],
    ["Owner", owner || faint("none")],
    ["Activity", activity(rate)],
    ["Limits", limits && [limits.iops && `${number(limits.iops)} requests/s`, limits.bytes_per_second && `${size(limits.bytes_per_second)}/s`].filter(Boolean).join(", ")],
    ["Holds", holdBadge(held_by ?? [])],
    ["Created", moment(created_ms)],
    ["Labels", shown.length > 0 && h("span.badges", {}, shown)],
  ]);
}

/** @type {(retention: Retention) => string} */
function kept({ keep, keep_daily, keep_weekly, keep_monthly }) {
  const parts = [keep && `the last ${keep}`, keep_daily && `${keep_daily} daily`, keep_weekly && `${keep_weekly} weekly`, keep_monthly && `${keep_monthly} monthly`];
  return `keeps ${parts.filter(Boolean).join(", ") || "all"}`;
}

/** @type {(volume: Volume, now: number) => Child} */
function protection({ schedule, repositories }, now) {
  const last = repositories.map(({ name, last_ms, failure }) =>
    h("div", {}, last_ms === null ? `none yet in ${name}` : `${ago(last_ms, now)}, to ${name}`, failure !== null && h("div", {}, badge("cannot be read", "warning"), " ", faint(failure))),
  );
  /** @type {[string, Child]} */
  const backups = ["Last backup", last.length > 0 ? last : faint("never")];
  if (!schedule) return facts([["Snapshots", faint("no schedule")], backups]);
  const { volumes, pattern, every, at, keep, freezes, unfrozen_because, next_ms, missed_because, backup } = schedule;
  return facts([
    ["Snapshots", `every ${every}${at ? `, at ${at}` : ""}; ${kept(keep)}`],
    ["Together with", volumes > 1 && counted(volumes - 1, "other volume")],
    ["Pattern", pattern],
    ["Freezing", freezes ? (unfrozen_because ? [badge("failed", "warning"), " ", unfrozen_because] : "the guest is frozen for each snapshot") : faint("none")],
    ["Next", moment(next_ms)],
    ["Missed", missed_because],
    ["Backups", backup ? `to ${backup.repository}, every ${backup.every}; ${kept(backup.keep)}` : faint("not scheduled")],
    backups,
  ]);
}
