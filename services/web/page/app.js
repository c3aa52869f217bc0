// Follows the address, fetches the data of its page after each look at the cluster, and keeps the last when that fails.

import { forgetChoices } from "./commands.js";
import { badge, h, patch } from "./dom.js";
import { overviewPage } from "./overview.js";
import { ago } from "./format.js";
import { missingVolumePage, volumePage } from "./volume.js";
import { addressWith, volumesPage } from "./volumes.js";

const RETRY_AFTER_MS = 2000;
const ANSWER_WITHIN_MS = 8000;

/** @type {Record<Severity, string>} */
const STATES = { down: "Service is down", unknown: "Unknown", warning: "Needs attention", ok: "Healthy" };

const [header, notices, main] = ["header", "#notices", "main"].map((selector) => /** @type {HTMLElement} */ (document.querySelector(selector)));

/** @typedef {{ title: string, draw: (overview: Overview) => Child }} Page */

/** @type {{ overview: Overview, receivedAt: number } | null} */
let last = null;
/** @type {Page} */
let page = { title: "", draw: () => null };
/** Why the data is not fresh. */
let trouble = "";
let round = 0;
let shownPage = "";

/** The server has answered, but not with data. */
class Refusal extends Error {
  /** @param {number} status @param {string} message */
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

/** @type {<T>(path: string) => Promise<T>} */
async function get(path) {
  const response = await fetch(`data/${path}`, { signal: AbortSignal.timeout(ANSWER_WITHIN_MS) });
  if (!response.ok) throw new Refusal(response.status, await response.text());
  return response.json();
}

function route() {
  const [kind, text = ""] = location.hash.slice(1).split("?");
  const query = new URLSearchParams(text);
  return { kind, query, identity: kind === "volume" ? `${query.get("pool")}/${query.get("id") ?? query.get("name")}` : `#${kind}` };
}

/** @type {Page} */
const WRONG_ADDRESS = {
  title: "Wrong address",
  draw: () => [h("h1", {}, "There is no such page"), h("p", {}, "Go to the ", h("a", { href: "#" }, "overview"), ", or to the ", h("a", { href: "#volumes" }, "volumes"), ".")],
};

/** @type {(kind: string, query: URLSearchParams) => Promise<Page>} */
async function load(kind, query) {
  try {
    if (kind === "volumes") {
      const data = /** @type {VolumePage} */ (await get(`volumes?${query}`));
      return { title: "Volumes", draw: (overview) => volumesPage(data, route().query, overview) };
    }
    if (kind === "volume") {
      const volume = /** @type {Volume} */ (await get(`volume?${query}`));
      if (!query.has("id") && `${route().query}` === `${query}`) {
        history.replaceState(history.state, "", `#volume?${new URLSearchParams({ pool: volume.pool, id: volume.id, name: volume.name })}`);
      }
      return { title: volume.name, draw: (overview) => volumePage(volume, query.get("name"), overview) };
    }
    return kind === "" ? { title: "Overview", draw: overviewPage } : WRONG_ADDRESS;
  } catch (error) {
    if (!(error instanceof Refusal && [400, 404, 409].includes(error.status))) throw error;
    if (error.status === 400) return WRONG_ADDRESS;
    const isGone = error.status === 404;
    const trashed = isGone ? /** @type {Trashed | null} */ (await get(`trashed?${query}`)) : null;
    return { title: query.get("name") ?? "", draw: (overview) => missingVolumePage(error.message, isGone, trashed, query, overview) };
  }
}

/** @type {(overview: Overview | null) => (string | false)[]} */
function warnings(overview) {
  if (trouble) return [`${trouble} ${last && overview ? `This page is from ${ago(last.overview.now_ms, overview.now_ms)}.` : ""}`];
  return (overview?.pools ?? []).map(({ name, is_current, is_answering, content, looked_ms }) => {
    const now = overview?.now_ms ?? 0;
    if (is_answering) return !is_current && now - looked_ms > 5000 && `What is shown of the pool ${name} is from ${ago(looked_ms, now)}.`;
    return `The server of the pool ${name} does not answer. ${content ? `Its space and volumes are shown as of ${ago(content.known_ms, now)}.` : "Its volumes are not known."}`;
  });
}

function draw() {
  const overview = last && { ...last.overview, now_ms: last.overview.now_ms + performance.now() - last.receivedAt, is_stale: trouble !== "" };
  const severity = trouble ? "unknown" : overview?.health?.severity;
  const [state, { kind }] = [severity ? STATES[severity] : "Looking…", route()];
  document.title = [state, page.title, "csnap"].filter(Boolean).join(" · ");
  /** @type {(href: string, title: string, isCurrent: boolean) => Element} */
  const link = (href, title, isCurrent) => h("a", { href, "aria-current": isCurrent && "page" }, title);
  patch(header, [
    h("span.brand", {}, h("img", { src: "icon.svg", alt: "" }), "csnap"),
    h("nav", { "aria-label": "Main" }, link("#", "Overview", kind === ""), link("#volumes", "Volumes", kind.startsWith("volume"))),
    h("span", { role: "status" }, badge(state, severity)),
  ]);
  const texts = warnings(overview);
  // A screen reader should not read the age out again every two seconds.
  notices.ariaLive = texts.some(Boolean) && notices.childElementCount > 0 ? "off" : "polite";
  patch(notices, texts.map((text) => text && h("p.notice.warning", {}, text)));
  document.body.classList.toggle("stale", trouble !== "");
  patch(main, overview && page.draw(overview));
}

/** @type {(hasNavigated: boolean) => void} */
function show(hasNavigated) {
  const { identity, query } = route();
  const [isNew, scroll] = [identity !== shownPage, history.state?.scroll];
  if (isNew) {
    main.replaceChildren();
    forgetChoices();
  }
  draw();
  if (isNew && shownPage) main.focus({ preventScroll: true });
  if (isNew || (hasNavigated && scroll !== undefined)) scrollTo(0, scroll ?? 0);
  const search = main.querySelector("input[type=search]");
  if (hasNavigated && search instanceof HTMLInputElement) search.value = query.get("search") ?? "";
  shownPage = identity;
}

async function follow(hasNavigated = false) {
  for (const own = ++round; own === round; hasNavigated = false) {
    const { kind, query, identity } = route();
    try {
      const overview = /** @type {Overview} */ (await get("overview"));
      const [receivedAt, next] = [performance.now(), await load(kind, query)];
      if (own !== round) return;
      [last, page, trouble] = [{ overview, receivedAt }, next, ""];
      show(hasNavigated);
      await get("next");
    } catch (error) {
      if (own !== round) return;
      trouble = error instanceof Refusal && error.status === 403 ? "The token has changed; open the address that csnap web has printed." : "csnap web does not answer.";
      if (hasNavigated && identity !== shownPage) page = { title: "", draw: (overview) => (kind === "" ? overviewPage(overview) : null) };
      show(hasNavigated);
      await new Promise((resolve) => setTimeout(resolve, RETRY_AFTER_MS));
    }
  }
}

// The browser would restore the position before the page's data has arrived.
history.scrollRestoration = "manual";
for (const event of ["click", "scrollend"]) {
  addEventListener(event, () => route().identity === shownPage && history.replaceState({ scroll: scrollY }, ""), { capture: true });
}
addEventListener("hashchange", () => follow(true));
addEventListener("redraw", draw);
addEventListener("input", ({ target }) => {
  if (!(target instanceof HTMLInputElement && target.type === "search")) return;
  history.replaceState(null, "", addressWith(route().query, { search: target.value }));
  follow();
});
draw();
follow();
