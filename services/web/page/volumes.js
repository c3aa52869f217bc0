// The table of volumes. Its search, order and page are in the address.

import { badge, faint, h, labelBadges, table, volumeLink } from "./dom.js";
import { ago, counted, number, size } from "./format.js";

/** @typedef {{ key: string, title: string, isNumber?: boolean, cell: (row: VolumeRow, now: number) => Child }} Column */

const NONE = () => faint("–");

/** @type {(row: VolumeRow) => Child} */
const marks = ({ is_encrypted, is_deleted, blocked }) => [is_encrypted && badge("encrypted", "ok"), is_deleted ? badge("deleted") : blocked !== null && badge("blocked", "warning")];

/** @type {Column[]} */
const COLUMNS = [
  { key: "name", title: "Name", cell: (row) => h("span.badges", {}, volumeLink(row.pool, row), marks(row), labelBadges(row.labels)) },
  { key: "pool", title: "Pool", cell: (row) => row.pool },
  { key: "owner", title: "Owner", cell: (row) => row.owner || NONE() },
  { key: "size", title: "Size", isNumber: true, cell: (row) => size(row.size_bytes) },
  { key: "used", title: "Used", isNumber: true, cell: (row) => (row.used_bytes === null ? NONE() : size(row.used_bytes)) },
  { key: "snapshots", title: "Snapshots", isNumber: true, cell: (row) => number(row.snapshots) },
  { key: "requests", title: "Requests/s", isNumber: true, cell: ({ rate }) => (rate ? number(rate.reads + rate.writes) : faint("not measured")) },
  { key: "throughput", title: "Throughput", isNumber: true, cell: ({ rate }) => (rate ? `${size(rate.read_bytes + rate.written_bytes)}/s` : NONE()) },
  { key: "backup", title: "Last backup", isNumber: true, cell: (row, now) => [row.backup_trouble !== null && [badge("failing", "warning"), " "], row.backup_ms === null ? faint("never") : ago(row.backup_ms, now)] },
];

/** @type {(query: URLSearchParams, changes: Record<string, string>) => string} */
export const addressWith = (query, changes) => `#volumes?${new URLSearchParams({ ...Object.fromEntries(query), page: "0", ...changes })}`;

/** @type {(data: VolumePage, query: URLSearchParams, overview: Overview) => Child} */
export function volumesPage({ total, matches, page, pages, rows }, query, { pools, now_ms, is_stale }) {
  const columns = COLUMNS.filter((column) => column.key !== "pool" || pools.length > 1);
  const [sort, isDescending] = [query.get("sort") ?? "name", query.get("descending") === "true"];
  const head = columns.map(({ key, title, isNumber = false }) => {
    const href = addressWith(query, { sort: key, descending: String(key === sort ? !isDescending : isNumber) });
    const order = key === sort && (isDescending ? "descending" : "ascending");
    return h(isNumber ? "th.number" : "th", { scope: "col", "aria-sort": order }, h("a", { href }, title));
  });
  const body = rows.map((row) => {
    const shown = is_stale ? { ...row, rate: null } : row;
    return h("tr", { "data-key": `${row.pool}/${row.id}` }, columns.map((column) => h(column.isNumber ? "td.number" : "td", {}, column.cell(shown, now_ms))));
  });
  /** @type {(to: number, title: string) => Element} */
  const turn = (to, title) => h("a.button", { href: to >= 0 && to < pages && addressWith(query, { page: String(to) }) }, title);
  return [
    h(
      "div.spread",
      {},
      h("h1", {}, "Volumes ", faint(matches === total ? number(total) : `${number(matches)} of ${number(total)}`)),
      h("input", { type: "search", value: query.get("search") ?? "", placeholder: "Name, owner, or key=value", "aria-label": "Search the volumes" }),
    ),
    pages > 1 && h("nav.spread", { "aria-label": "Pages" }, turn(page - 1, "Previous"), faint(`Page ${page + 1} of ${number(pages)}`), turn(page + 1, "Next")),
    h("div.card", { "data-key": "table" }, table("Volumes", head, body), rows.length === 0 && h("p.faint", {}, total > 0 ? `None of ${counted(total, "volume")} matches.` : "No volume is known.")),
  ];
}
