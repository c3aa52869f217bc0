// Follows the address, fetches the data of its page every two seconds, and keeps the last when that fails.

import { badge, h, patch } from "./dom.js";
import { overviewPage } from "./overview.js";
import { ago } from "./format.js";
import { volumePage } from "./volume.js";
import { addressWith, volumesPage } from "./volumes.js";

const EVERY_MS = 2000;
const ANSWER_WITHIN_MS = 8000;
const STALE_AFTER_MS = 20_000;

/** @type {Record<Severity, string>} */
const STATES = { down: "Service is down", warning: "Needs attention", ok: "Healthy" };

const [header, notices, main] = ["header", "#notices", "main"].map((selector) => /** @type {HTMLElement} */ (document.querySelector(selector)));

/** @type {{ overview: Overview, receivedAt: number } | null} */
let last = null;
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
  const [page, query = ""] = location.hash.slice(1).split("?");
  return { page: ["volumes", "volume"].includes(page) ? page : "", query: new URLSearchParams(query) };
}

/** @type {(page: string, query: URLSearchParams, overview: Overview) => Promise<Child>} */
async function content(page, query, overview) {
  try {
    if (page === "volumes") return volumesPage(await get(`volumes?${query}`), query, overview);
    return page === "volume" ? volumePage(await get(`volume?${query}`), overview) : overviewPage(overview);
  } catch (error) {
    if (error instanceof Refusal) return h("p.notice.warning", {}, error.message);
    throw error;
  }
}

/** @type {(page: string, trouble: string | null) => void} */
function showFrame(page, trouble) {
  const pools = last?.overview.pools ?? [];
  const now = last ? last.overview.now_ms + performance.now() - last.receivedAt : 0;
  const severity = /** @type {Severity[]} */ (Object.keys(STATES)).find((it) => pools.some((pool) => pool.severity === it));
  const state = severity && !trouble ? STATES[severity] : "Unknown";
  document.title = `${state} · csnap`;
  /** @type {(href: string, title: string, isCurrent: boolean) => Element} */
  const link = (href, title, isCurrent) => h("a", { href, "aria-current": isCurrent && "page" }, title);
  patch(header, [
    h("span.brand", {}, h("img", { src: "icon.svg", alt: "" }), "csnap"),
    h("nav", { "aria-label": "Main" }, link("#", "Overview", page === ""), link("#volumes", "Volumes", page !== "")),
    h("span", { role: "status" }, badge(state, trouble ? "plain" : severity)),
  ]);
  /** @type {(pool: Pool) => string | false} */
  const age = ({ name, is_answering, content: known, looked_ms }) =>
    is_answering
      ? now - looked_ms > STALE_AFTER_MS && `What is shown of the pool ${name} is from ${ago(looked_ms, now)}.`
      : `The server of the pool ${name} does not answer. ${known ? `Its space and volumes are shown as of ${ago(known.known_ms, now)}.` : "Its volumes are not known."}`;
  const texts = trouble ? [`${trouble} ${last ? `This page is from ${ago(last.overview.now_ms, now)}.` : ""}`] : pools.map(age);
  // A screen reader should not read the age out again every two seconds.
  notices.ariaLive = texts.some(Boolean) && notices.childElementCount > 0 ? "off" : "polite";
  patch(notices, texts.map((text) => text && h("p.notice.warning", {}, text)));
}

async function refresh() {
  const [own, { page, query }] = [++round, route()];
  let trouble = null;
  try {
    /** @type {Overview} */
    const overview = await get("overview");
    last = { overview, receivedAt: performance.now() };
    const next = await content(page, query, overview);
    if (own !== round) return;
    const identity = page === "volume" ? location.hash : `/${page}`;
    if (identity !== shownPage) main.replaceChildren();
    patch(main, next);
    if (identity !== shownPage && shownPage) {
      main.focus({ preventScroll: true });
      scrollTo(0, 0);
    }
    shownPage = identity;
  } catch (error) {
    trouble = error instanceof Refusal && error.status === 403 ? "The token has changed; open the address that csnap web has printed." : "csnap web does not answer.";
  }
  if (own !== round) return;
  showFrame(page, trouble);
  setTimeout(() => own === round && !document.hidden && refresh(), EVERY_MS);
}

addEventListener("hashchange", refresh);
document.addEventListener("visibilitychange", refresh);
addEventListener("input", ({ target }) => {
  if (target instanceof HTMLInputElement) location.replace(addressWith(route().query, { search: target.value }));
});
addEventListener("click", async ({ target }) => {
  if (!(target instanceof HTMLButtonElement && target.dataset.copy)) return;
  // If the browser refuses, the user can copy the selection.
  getSelection()?.selectAllChildren(target.previousElementSibling ?? target);
  await navigator.clipboard.writeText(target.dataset.copy);
  target.textContent = "Copied";
});
refresh();
