// One volume: its properties, its family, its schedule, backups, commands and history.

import { undelete, volumeCommands, whileUnanswered } from "./actions.js";
import { command } from "./commands.js";
import { badge, card, faint, h, headings, labelBadges, table } from "./dom.js";
import { holdBadge, tree } from "./family.js";
import { ago, counted, latency, moment, number, size } from "./format.js";

/** A part that is older says so. */
const FRESH_MS = 10_000;

/** @type {(overview: Overview, pool: string) => Pool | undefined} */
const poolOf = ({ pools }, pool) => pools.find((it) => it.name === pool);

/** @type {(volume: Volume, openedAs: string | null, overview: Overview) => Child} */
export function volumePage(volume, openedAs, overview) {
  const { name, pool, blocked, backup_trouble, history, family } = volume;
  const [own, now] = [poolOf(overview, pool), overview.now_ms];
  const [csnap, isAnswering] = [own?.command ?? "csnap", own?.is_answering ?? false];
  const age = (/** @type {number} */ known) => now - known > FRESH_MS && h("p.age", {}, badge(`as of ${ago(known, now)}`, "warning"));
  const ofPool = age(own?.content?.known_ms ?? now);
  return [
    h("h1", {}, name, " ", faint(`in the pool ${pool}`)),
    openedAs !== name && h("p.notice.plain", {}, `This volume was called ${openedAs}.`),
    blocked !== null && h("p.notice.warning", {}, volume.is_deleted ? blocked : `Blocked: ${blocked}`),
    backup_trouble !== null && h("p.notice.warning", {}, `Its backups are failing: ${backup_trouble}`),
    h("div.grid", {}, card("Properties", ofPool, properties(overview.is_stale ? { ...volume, rate: null } : volume)), card("Schedule and backups", ofPool, protection(volume, now))),
    card("Snapshots and clones", age(Math.min(...family.map((member) => member.list?.known_ms ?? now))) || ofPool, tree(volume, isAnswering, csnap)),
    card("Commands", volumeCommands(volume, own, csnap)),
    card("History", history && age(history.known_ms), pastActions(volume, isAnswering, csnap)),
  ];
}

/** @type {(why: string, isGone: boolean, trashed: Trashed | null, query: URLSearchParams, overview: Overview) => Child} */
export function missingVolumePage(why, isGone, trashed, query, overview) {
  const [search, pool] = [query.get("name") ?? "", poolOf(overview, query.get("pool") ?? "default")];
  const csnap = pool?.command ?? "csnap";
  const commands = [trashed ? undelete(trashed, csnap) : command("See whether the trash has it", [`${csnap} trash list`]), command("See who changed what", [`${csnap} history`])];
  return [
    h("h1", {}, search),
    h("p.notice.warning", {}, why, " ", h("a", { href: `#volumes?${new URLSearchParams({ search })}` }, "Search for the name")),
    isGone && card("Commands", pool?.is_answering ? commands : whileUnanswered(csnap)),
  ];
}

/** @type {(volume: Volume, isAnswering: boolean, csnap: string) => Child} */
function pastActions({ history, history_failure }, isAnswering, csnap) {
  /** @type {(purpose: string) => Child} */
  const all = (purpose) => isAnswering && command(purpose, [`${csnap} history`]);
  if (!history) return [faint(`Not known: ${history_failure ?? "the pool's server does not answer"}.`), all("Ask for the pool's history")];
  if (history.rows.length === 0) return faint("The pool's history has no entry for it.");
  const entries = history.rows.map((entry) => h("tr", {}, [`${entry.action} ${entry.object}`, moment(entry.time_ms), entry.by].map((text) => h("td", {}, text))));
  return [table("History", headings("Action", "Time", "By"), entries), history.left_out > 0 && all(`List the ${counted(history.left_out, "older action")} too`)];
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
function properties({ size_bytes, used_bytes, snapshot_bytes, layout, is_encrypted, origin, owner, created_ms, rate, limits, labels, held_by, history }) {
  const shown = labelBadges(labels);
  return facts([
    ["Size", `${size(size_bytes)}, ${layout}`],
    ["Used", `${size(used_bytes)}, of which only snapshots hold ${size(snapshot_bytes)}`],
    ["Encryption", is_encrypted ? badge("encrypted", "ok") : faint("none")],
    ["Origin", origin],
    ["Owner", owner || faint("none")],
    ["Activity", activity(rate)],
    ["Limits", limits && [limits.iops && `${number(limits.iops)} requests/s`, limits.bytes_per_second && `${size(limits.bytes_per_second)}/s`].filter(Boolean).join(", ")],
    ["Holds", history ? holdBadge(held_by ?? []) : faint("not known")],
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
