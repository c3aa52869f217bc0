// One volume: its properties, its family, its schedule, backups and history.

import { badge, card, command, faint, h, headings, table, volumeLink } from "./dom.js";
import { ago, counted, duration, latency, moment, number, size } from "./format.js";

/** @type {(volume: Volume, overview: Overview) => Child} */
export function volumePage(volume, { pools, now_ms }) {
  const { name, pool, blocked, history } = volume;
  const csnap = pools.find((it) => it.name === pool)?.command ?? "csnap";
  const newest = `${name}@${volume.snapshot_list?.rows.findLast((row) => !row.is_deleted)?.name ?? "SNAPSHOT"}`;
  const entries = history?.map((entry) => h("tr", {}, [moment(entry.time_ms), entry.by, `${entry.action} ${entry.object}`].map((text) => h("td", {}, text))));
  return [
    h("h1", {}, name, " ", faint(`in the pool ${pool}`)),
    blocked !== null && h("p.notice.warning", {}, `Blocked: ${blocked}`),
    h("div.grid", {}, card("Properties", properties(volume)), card("Schedule and backups", protection(volume, now_ms))),
    card("Snapshots and clones", family(volume, csnap)),
    card(
      "Commands",
      command("Give it to a QEMU guest", `${csnap} qemu ${name}`),
      command("Take a snapshot", `${csnap} snapshot create ${name}@NAME`),
      command("Clone the newest snapshot", `${csnap} clone ${newest} NAME`),
      command("Grow it", `${csnap} volume resize ${name} --size +10G`),
      // The command would change the interval and the count of an existing schedule.
      volume.schedules.length === 0 && command("Take a snapshot every hour", `${csnap} schedule set ${name} --every 1h --keep 24`),
      command("Back the newest snapshot up", `${csnap} backup ${newest} --repo ${volume.backups[0]?.repository ?? "REPOSITORY"}`),
    ),
    card("History", entries?.length ? table("History", headings("Time", "By", "Action"), entries) : faint(entries ? "The pool's history has no entry with this name." : "Not known.")),
  ];
}

/** @type {(pairs: [string, Child][]) => Element} */
const facts = (pairs) => h("dl", {}, pairs.filter(([, value]) => value).map(([term, value]) => [h("dt", {}, term), h("dd", {}, value)]));

/**
 * Without those that csnap keeps for itself.
 * @type {(labels: Record<string, string>) => Element[]}
 */
const labelBadges = (labels) => Object.entries(labels).filter(([key]) => !key.startsWith("csnap/")).map(([key, value]) => badge(`${key}=${value}`));

/** @type {(volume: Volume) => Element} */
function properties({ size_bytes, used_bytes, snapshot_bytes, layout, owner, created_ms, rate, limits, labels }) {
  const shown = labelBadges(labels);
  const activity = rate && rate.requests > 0 && [
    `${number(rate.reads)} reads/s, ${number(rate.writes)} writes/s, `,
    `${size(rate.read_bytes + rate.written_bytes)}/s, ${latency(rate.micros / rate.requests)}`,
  ];
  return facts([
    ["Size", `${size(size_bytes)}, ${layout}`],
    ["Used", `${size(used_bytes)}, of which only snapshots hold ${size(snapshot_bytes)}`],
    ["Owner", owner || faint("none")],
    ["Activity", activity || faint("none")],
    ["Limits", limits && [limits.iops && `${number(limits.iops)} requests/s`, limits.bytes_per_second && `${size(limits.bytes_per_second)}/s`].filter(Boolean).join(", ")],
    ["Created", moment(created_ms)],
    ["Labels", shown.length > 0 && h("span.badges", {}, shown)],
  ]);
}

/** @type {(volume: Volume, now: number) => Child} */
function protection({ schedules, backups }, now) {
  const ofSchedule = schedules.map(({ volumes, every_seconds, keep, next_ms, missed_because, repository }) =>
    facts([
      ["Snapshots", `every ${duration(every_seconds)}${volumes > 1 ? `, together with ${counted(volumes - 1, "other volume")}` : ""}`],
      ["Keeps", Object.entries(keep).filter(([, count]) => count > 0).map(([kind, count]) => (kind === "last" ? `the last ${count}` : `${count} ${kind}`)).join(", ")],
      ["Next", moment(next_ms)],
      ["Missed", missed_because],
      ["Backs up to", repository],
    ]),
  );
  const last = backups.map(({ repository, taken_ms }) => h("div", {}, `${ago(taken_ms, now)}, to ${repository}`));
  return [schedules.length > 0 ? ofSchedule : facts([["Snapshots", faint("no schedule")]]), facts([["Last backup", last.length > 0 ? last : faint("never")]])];
}

/** @type {(kind: string, title: Child, about: Child, children: Element[]) => Element} */
const branch = (kind, title, about, children) =>
  h("li", {}, h(`div.node.${kind}`, {}, h("span", {}, title), " ", about), children.length > 0 && h("ul", {}, children));

/** @type {(volume: Volume, csnap: string) => Child} */
function family({ pool, name, used_bytes, snapshots, snapshot_list, ancestors, clones }, csnap) {
  /** @type {(parent: string, snapshot: string) => Element[]} */
  const clonesOf = (parent, snapshot) =>
    clones
      .filter((clone) => clone.volume === parent && clone.snapshot === snapshot)
      .map((clone) => branch("volume", volumeLink(pool, clone.name), faint(`uses ${size(clone.used_bytes)}`), bases(clone.name, [])));
  /**
   * The snapshots of which only the clones tell.
   * @type {(parent: string, known: string[]) => Element[]}
   */
  const bases = (parent, known) =>
    [...new Set(clones.filter((clone) => clone.volume === parent && !known.includes(clone.snapshot)).map((clone) => clone.snapshot))].map((snapshot) =>
      branch("snapshot", `@${snapshot}`, null, clonesOf(parent, snapshot)),
    );
  const rows = snapshot_list?.rows ?? [];
  const listed = rows.map((row) => {
    const marks = [row.is_held && badge("held"), row.is_deleted && badge("deleted"), labelBadges(row.labels)];
    return branch("snapshot", `@${row.name}`, [faint(`${moment(row.created_ms)}, alone holds ${size(row.own_bytes)}`), marks], clonesOf(name, row.name));
  });
  const own = branch("volume.current", h("b", {}, name), faint(`uses ${size(used_bytes)}`), [...bases(name, rows.map((row) => row.name)), ...listed]);
  const root = ancestors.reduce((child, parent) => branch("volume", volumeLink(pool, parent.volume), null, [branch("snapshot", `@${parent.snapshot}`, null, [child])]), own);
  const isCut = snapshots > rows.length || Math.max(clones.length, ancestors.length) >= 200;
  return [h("div.scroll", { tabindex: 0, role: "group", "aria-label": "Family tree" }, h("ul.tree", {}, root)), isCut && command("List them all", `${csnap} volume tree ${name}`)];
}
