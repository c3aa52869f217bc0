// The first page: health, rates, pools, hosts, and work in the background.

import { chart } from "./chart.js";
import { badge, card, command, faint, h, headings, table, volumeLink } from "./dom.js";
import { ago, counted, latency, number, size } from "./format.js";

/** @type {Record<string, string>} */
const TONES = { leader: "ok", follower: "ok", resyncing: "warning", away: "down" };

/** @type {(overview: Overview) => Child} */
export function overviewPage(overview) {
  const { pools } = overview;
  return [
    h("h1.unseen", {}, "Overview"),
    health(pools),
    charts(overview),
    h("div.grid", {}, pools.map((pool) => poolCard(pool, overview.now_ms))),
    hosts(pools),
    work(pools),
    pools[0] &&
      card(
        "Commands",
        command("Create a volume", `${pools[0].command} volume create NAME --size 20G`),
        command("See what takes the space", `${pools[0].command} du`),
        command("See who changed what", `${pools[0].command} history`),
      ),
  ];
}

/** @type {(pools: Pool[]) => Element} */
function health(pools) {
  if (pools.length === 0) return card("Health", faint("Looking at the cluster…"));
  /** @type {Map<string, Element>} */
  const problems = new Map();
  for (const severity of ["down", "warning"]) {
    for (const pool of pools) {
      for (const { message, cure } of pool.problems.filter((problem) => problem.severity === severity)) {
        const isOwn = pools.some((other) => other.problems.every((problem) => problem.message !== message));
        const text = isOwn ? `Pool ${pool.name}: ${message}` : message;
        problems.set(text, h("li", {}, badge(severity, severity), h("div", {}, h("b", {}, text), h("div.faint", {}, cure))));
      }
    }
  }
  if (problems.size > 0) return card("Health", h("ul.problems", {}, [...problems.values()]));
  const losses = Math.min(...pools.map((pool) => pool.survivable_losses));
  const margin = losses > 0 ? `The cluster survives the loss of any ${losses === 1 ? "one host" : `${losses} hosts`}.` : "The failure of one host can stop the cluster.";
  return card("Health", h("p", {}, h("b", {}, "Guests are served, and no check finds a problem."), " ", faint(margin)));
}

/** @type {(overview: Overview) => Child} */
function charts(overview) {
  const unmeasured = (overview.pools[0]?.hosts ?? []).filter((host) => host.is_up && !overview.measured.includes(host.name));
  return [
    h(
      "div.grid",
      {},
      chart("Requests per second", overview, [{ name: "Reads", of: (rate) => rate.reads }, { name: "Writes", of: (rate) => rate.writes }], number),
      chart(
        "Throughput",
        overview,
        [{ name: "Read", of: (rate) => rate.read_bytes }, { name: "Written", of: (rate) => rate.written_bytes }],
        (bytes) => `${size(bytes)}/s`,
        1024,
      ),
      chart("Latency", overview, [{ name: "Mean", of: (rate) => (rate.requests > 0 ? rate.micros / rate.requests : 0) }], latency),
    ),
    h("p.faint", { hidden: unmeasured.length === 0 }, `The rates lack the guests of ${unmeasured.map((host) => host.name).join(", ")}.`),
  ];
}

/** @type {(pool: Pool, now: number) => Element} */
function poolCard({ name, severity, content, replicas, is_answering }, now) {
  const total = content && content.free_bytes !== null && content.used_bytes + content.free_bytes;
  return h(
    "section.card",
    { "aria-label": `Pool ${name}` },
    h("div.spread", {}, h("h2", {}, `Pool ${name}`), badge(severity, severity)),
    content
      ? [
          h("p.spread", {}, h("span", {}, h("b.large", {}, size(content.used_bytes)), " used"), h("span", {}, h("b", {}, size(content.free_bytes)), " free")),
          total !== false && h("meter", { value: content.used_bytes / (total || 1), low: 0.8, high: 0.9, optimum: 0, "aria-label": "Used space" }),
          h("p.faint", {}, `${counted(content.volumes, "volume")} of ${size(content.provisioned_bytes)} in all, ${counted(content.snapshots, "snapshot")}`),
          !is_answering && h("p.faint", {}, `As of ${ago(content.known_ms, now)}`),
        ]
      : h("p.faint", {}, "Its server has not answered yet."),
    replicas.length > 0 && h("p.badges", {}, faint("Replicas"), replicas.map((replica) => badge(`${replica.node} ${replica.state}`, TONES[replica.state]))),
  );
}

/** @type {(pools: Pool[]) => Child} */
function hosts(pools) {
  /** @type {(role: (pool: Pool) => string | null | undefined) => Element} */
  const inEachPool = (role) => {
    const lines = pools.filter(role).map((pool) => h("div", {}, pools.length > 1 && faint(`${pool.name}: `), role(pool)));
    return h("td", {}, lines.length > 0 ? lines : faint("–"));
  };
  const rows = (pools[0]?.hosts ?? []).map(({ name, is_up, lockd, has_authority }) => {
    /** @type {(pool: Pool) => Host | undefined} */
    const own = (pool) => pool.hosts.find((host) => host.name === name);
    return h(
      "tr",
      {},
      h("th", { scope: "row" }, name, has_authority && [" ", badge("authority")]),
      h("td", {}, is_up ? badge("up", "ok") : badge("down", "down")),
      inEachPool((pool) => own(pool)?.server),
      inEachPool((pool) => pool.replicas.find((replica) => replica.node === name)?.state),
      h("td", {}, lockd ?? faint("–")),
      h("td", {}, number(pools.reduce((sum, pool) => sum + (own(pool)?.attached ?? 0), 0))),
    );
  });
  return card("Hosts", rows.length > 0 ? table("Hosts", headings("Host", "State", "Server", "Replica", "lockd", "Attached volumes"), rows) : faint("No host answers."));
}

/** @type {(pools: Pool[]) => Element} */
function work(pools) {
  /** @type {(what: Child, progress: Progress) => Element} */
  const bar = (what, { done_bytes, total_bytes }) =>
    h(
      "label.task",
      {},
      h("span.spread", {}, h("span", {}, what), faint(`${size(done_bytes)} of ${size(total_bytes)}`)),
      h("progress", { value: total_bytes > 0 && done_bytes / total_bytes }),
    );
  const tasks = pools.flatMap(({ name, replicas, content, is_answering }) => [
    ...replicas.flatMap(({ node, refill }) => (refill ? [bar(`Refilling the replica of ${node} in the pool ${name}`, refill)] : [])),
    ...(content && is_answering ? content.backups.map((backup) => bar(["Backing up ", volumeLink(name, backup.volume)], backup)) : []),
    ...(content && is_answering && content.unmerged_layers > 0
      ? [h("p.spread.task", {}, `Merging the layers of deleted snapshots in the pool ${name}`, faint(`${counted(content.unmerged_layers, "layer")} left`))]
      : []),
  ]);
  const isKnown = pools.length > 0 && pools.every((pool) => pool.is_answering);
  return card("In the background", tasks.length > 0 ? tasks : faint(isKnown ? "No refill, merge or backup is running." : "Not known while a pool is down."));
}
