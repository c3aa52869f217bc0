// The first page: health, rates, pools, hosts, and work in the background.

import { whileUnanswered } from "./actions.js";
import { chart, shownSample } from "./chart.js";
import { choiceField, command, nameField } from "./commands.js";
import { badge, card, faint, h, headings, table, volumeLink } from "./dom.js";
import { ago, counted, duration, latency, number, size } from "./format.js";

/** @type {Record<string, string>} */
const TONES = { leader: "ok", follower: "ok", resyncing: "warning", away: "down" };

/** @type {Record<string, string>} */
const MIRROR_TONES = { ok: "ok", "handed-over": "ok", late: "warning", "two-primaries": "down" };

/** @type {(overview: Overview) => Child} */
export function overviewPage(overview) {
  const { pools } = overview;
  return [
    h("h1.unseen", {}, "Overview"),
    health(overview),
    charts(overview),
    h("div.grid", {}, pools.map((pool) => poolCard(pool, overview.now_ms))),
    hosts(pools),
    pools.map(mirrors),
    work(pools),
    pools.length > 0 && commands(pools),
  ];
}

/** @type {(pools: Pool[]) => Element} */
function commands(pools) {
  const answering = pools.filter((pool) => pool.is_answering);
  if (answering.length === 0) return card("Commands", whileUnanswered(pools[0].command));
  const csnap = choiceField("Pool", "csnap", answering.map((pool) => [pool.command, pool.name]), pools[0].command);
  const name = nameField("Name", "NAME");
  const gibibytes = choiceField("Size", "SIZE", ["1G", "10G", "20G", "50G", "100G", "500G", "1T"].map((it) => [it, it]), "20G");
  return card(
    "Commands",
    pools.length > 1 && csnap.element,
    pools.map((pool) => !pool.is_answering && faint(`The pool ${pool.name} cannot be chosen, because its server does not answer.`)),
    command("Create a volume", [csnap, " volume create ", name, " --size ", gibibytes], name, gibibytes),
    command("See what takes the space", [csnap, " du"]),
    command("See who changed what", [csnap, " history"]),
  );
}

/** @type {(overview: Overview) => Element} */
function health({ health: verdict, pools, is_stale }) {
  if (!verdict || is_stale) return card("Health", faint(is_stale ? "Not known." : "Looking at the cluster…"));
  const problems = verdict.problems.map(({ severity, message, advice, command: line }) =>
    h("li", { "data-key": line ?? "" }, badge(severity, severity), h("div", {}, h("b", {}, message), line ? command(advice, [line]) : h("div", {}, advice))),
  );
  if (verdict.severity === "down" && pools.every((pool) => !pool.has_agent)) {
    const cure = pools[0].command === "csnap" ? command("start it with", ["systemctl start csnap-agent"]) : h("div", {}, "Start the cluster again.");
    const stopped = h("li", {}, badge("down", "down"), h("div", {}, h("b", {}, "csnap is stopped on this host, or its agent is frozen"), cure));
    return card("Health", h("ul.problems", {}, stopped), h("details", {}, h("summary", {}, "Details"), h("ul.problems", {}, problems)));
  }
  if (problems.length > 0) return card("Health", h("ul.problems", {}, problems));
  const losses = verdict.survivable_losses;
  const margin = losses > 0 ? `The cluster survives the loss of any ${losses === 1 ? "one host" : `${losses} hosts`}.` : "The failure of one host can stop the cluster.";
  return card("Health", h("p", {}, h("b", {}, "Guests are served, and no check finds a problem."), " ", faint(margin)));
}

/** @type {(overview: Overview) => Child} */
function charts(overview) {
  const sample = shownSample(overview);
  const others = (overview.pools[0]?.hosts ?? []).map((host) => host.name).filter((name) => !overview.asked.includes(name));
  const unmeasured = sample ? [...sample.unmeasured, ...others] : [];
  /** @type {import("./chart.js").Series[]} */
  const waits = [
    { name: "Mean", of: (rate) => (rate.requests > 0 ? rate.micros / rate.requests : null) },
    { name: "Oldest unanswered", of: (rate) => rate.waiting_seconds * 1e6 || null },
  ];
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
      chart("Latency", overview, waits, latency),
    ),
    h("p.faint", { hidden: unmeasured.length === 0 }, `The guests of ${unmeasured.join(", ")} are not measured.`),
  ];
}

/** @type {(pool: Pool, now: number) => Element} */
function poolCard({ name, severity, content, replicas, is_answering, is_current }, now) {
  const total = content && content.free_bytes !== null && content.used_bytes + content.free_bytes;
  return h(
    is_current ? "section.card" : "section.card.stale",
    { "aria-label": `Pool ${name}` },
    h("div.spread", {}, h("h2", {}, `Pool ${name}`), is_current ? badge(severity, severity) : badge("looking…")),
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
  const rows = (pools[0]?.hosts ?? []).map(({ name, state, lockd, has_authority }) => {
    /** @type {(pool: Pool) => Host | undefined} */
    const own = (pool) => pool.hosts.find((host) => host.name === name);
    /** @type {(pool: Pool) => Pool["replicas"][number] | undefined} */
    const replica = (pool) => pool.replicas.find((it) => it.node === name);
    /** @type {(pool: Pool) => string | null} */
    const disk = (pool) => {
      const micros = replica(pool)?.disk_micros;
      return typeof micros === "number" ? latency(micros) : null;
    };
    return h(
      pools[0].is_current ? "tr" : "tr.stale",
      {},
      h("th", { scope: "row" }, name, has_authority && [" ", badge("authority")]),
      h("td", {}, state === "unknown" ? badge(state) : badge(state, state === "up" ? "ok" : "down")),
      inEachPool((pool) => own(pool)?.server),
      inEachPool((pool) => replica(pool)?.state),
      inEachPool(disk),
      h("td", {}, lockd ?? faint("–")),
      h("td", {}, number(pools.reduce((sum, pool) => sum + (own(pool)?.attached ?? 0), 0))),
    );
  });
  const none = () => h("td", {}, faint("–"));
  const witnesses = (pools[0]?.witnesses ?? []).map(({ name, state, lockd }) =>
    h(
      pools[0].is_current ? "tr" : "tr.stale",
      {},
      h("th", { scope: "row" }, name, " ", badge("witness")),
      h("td", {}, badge(state, state === "up" ? "ok" : "down")),
      [none(), none(), none(), h("td", {}, lockd ?? faint("–")), none()],
    ),
  );
  const head = headings("Host", "State", "Server", "Replica", "Disk latency", "lockd", "Attached volumes");
  return card("Hosts", rows.length > 0 ? table("Hosts", head, [...rows, ...witnesses]) : faint("No host answers."));
}

/** @type {(pool: Pool) => Child} */
function mirrors(pool) {
  return pool.mirrors.map((mirror) => {
    const rows = mirror.volumes.map((volume) =>
      h(
        pool.is_current ? "tr" : "tr.stale",
        {},
        h("th", { scope: "row" }, volume.name),
        h("td", {}, volume.role),
        h("td", {}, badge(volume.state, MIRROR_TONES[volume.state])),
        h("td", {}, volume.lag_seconds === null ? faint("–") : duration(volume.lag_seconds)),
        h("td", {}, volume.progress ? `${size(volume.progress.done_bytes)} of ${size(volume.progress.total_bytes)}` : faint("–")),
      ),
    );
    const title = `Mirror ${mirror.name} of the pool ${pool.name}`;
    return card(title, rows.length > 0 ? table(title, headings("Volume", "Role", "State", "Lag", "Arriving"), rows) : faint("It has no volume yet."));
  });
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
    ...(content && is_answering ? content.backups.map((backup) => bar(["Backing up ", volumeLink(name, backup)], backup)) : []),
    ...(content && is_answering && content.unmerged_layers > 0
      ? [h("p.spread.task", {}, `Merging the layers of deleted snapshots in the pool ${name}`, faint(`${counted(content.unmerged_layers, "layer")} left`))]
      : []),
  ]);
  const isKnown = pools.length > 0 && pools.every((pool) => pool.is_answering && pool.is_current);
  return card("In the background", tasks.length > 0 ? tasks : faint(isKnown ? "No refill, merge or backup is running." : "Not known until every pool answers."));
}
