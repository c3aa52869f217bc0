// A line chart of the cluster's recent rates.

import { faint, h, redraw } from "./dom.js";
import { duration } from "./format.js";

const WIDTH = 600;
const HEIGHT = 100;
const SPAN_MS_MIN = 60_000;
const SAMPLE_MS = 2000;

/** A sample that is further from an instant says nothing about it. */
const NEAR_MS = 10_000;

/** @typedef {{ name: string, of: (rate: Rate) => number | null }} Series */

/**
 * The past instant that all charts show, by the pointer or the arrow keys.
 * @type {number | null}
 */
let pointed = null;

/**
 * The least round number that is no smaller.
 * @type {(value: number, base: number) => number}
 */
function ceiling(value, base) {
  const unit = base ** Math.floor(Math.log(Math.max(value, 2)) / Math.log(base));
  return unit * ([1, 2, 4, 6, 10, 20, 40, 60, 100, 200, 400, 600].find((step) => step * unit >= Math.max(value, 2)) ?? base);
}

/**
 * The sample whose figures the charts show.
 * @type {(overview: Overview) => Sample | undefined}
 */
export function shownSample({ history, now_ms, is_stale }) {
  const distance = (/** @type {Sample} */ sample) => Math.abs(sample.time_ms - (pointed ?? now_ms));
  const nearest = history.toSorted((a, b) => distance(a) - distance(b)).at(0);
  return nearest && distance(nearest) < NEAR_MS && (pointed !== null || !is_stale) ? nearest : undefined;
}

/** @type {(title: string, overview: Overview, all: Series[], format: (value: number) => string, base?: number) => Element} */
export function chart(title, overview, all, format, base = 1000) {
  const { history, now_ms } = overview;
  const span = Math.max(SPAN_MS_MIN, now_ms - (history[0]?.time_ms ?? now_ms));
  /** @type {(series: Series, sample: Sample | undefined) => number | null} */
  const valueOf = (series, sample) => {
    const value = sample?.rate ? series.of(sample.rate) : null;
    // The guests that were not measured may be the only busy ones.
    return value === 0 && sample?.unmeasured.length ? null : value;
  };
  const top = ceiling(Math.max(0, ...history.flatMap((sample) => all.map((series) => valueOf(series, sample) ?? 0))), base);
  const xOf = (/** @type {number} */ time) => (WIDTH * (1 - (now_ms - time) / span)).toFixed(1);
  /** @type {(series: Series) => string} */
  const path = (series) =>
    history
      .map((sample, index) => {
        const value = valueOf(series, sample);
        if (value === null) return "";
        const point = `${xOf(sample.time_ms)} ${(HEIGHT * (1 - value / top)).toFixed(1)}`;
        return valueOf(series, history[index - 1]) === null ? `M${point}h0` : `L${point}`;
      })
      .join("");
  const shown = shownSample(overview);
  const legend = all.map((series, nth) => {
    const value = valueOf(series, shown);
    return h(`span.key.series-${nth}`, {}, faint(series.name), " ", h("b", {}, value === null ? "–" : format(value)));
  });
  const time = pointed === null ? null : (shown?.time_ms ?? pointed);
  const label = `${title} in the last ${duration(span / 1000)}, on a scale up to ${format(top)}. The arrow keys show earlier figures.`;
  return h(
    "figure.card.chart",
    {},
    h("figcaption", {}, h("div.spread", {}, h("h2", {}, title), time !== null && h("time.faint", {}, new Date(time).toLocaleTimeString())), legend),
    h("div.axis", {}, format(top)),
    h(
      "svg",
      { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img", "aria-label": label, tabindex: 0, "data-now": now_ms, "data-span": span },
      [0, HEIGHT / 2, HEIGHT].map((y) => h("line", { x2: WIDTH, y1: y, y2: y })),
      all.map((series, nth) => h(`path.series-${nth}`, { d: path(series) })),
      time !== null && h("line.pointed", { x1: xOf(time), x2: xOf(time), y2: HEIGHT }),
    ),
    h("div.axis", {}, h("span", {}, `${duration(span / 1000)} ago`), h("span", {}, "now")),
  );
}

/**
 * An event outside the charts brings them back to the present.
 * @type {(event: Event, instant: (now: number, span: number, box: DOMRect) => number | null) => void}
 */
function point({ target }, instant) {
  const [svg, before] = [target instanceof Element ? target.closest("svg") : null, pointed];
  pointed = svg && instant(Number(svg.dataset.now), Number(svg.dataset.span), svg.getBoundingClientRect());
  if (pointed !== before) redraw();
}

for (const kind of /** @type {const} */ (["pointermove", "pointerdown"])) {
  addEventListener(kind, (event) => point(event, (now, span, box) => now - (span * (box.right - event.clientX)) / box.width));
}
// A finger points only while it touches the chart. The browser cancels the pointer when the finger begins to scroll the page.
addEventListener("pointerup", (event) => event.pointerType !== "mouse" && point(event, () => null));
for (const kind of ["pointercancel", "blur"]) addEventListener(kind, (event) => point(event, () => null));
document.documentElement.addEventListener("mouseleave", (event) => point(event, () => null));
addEventListener("keydown", (event) =>
  point(event, (now, span) => {
    const step = { ArrowLeft: -SAMPLE_MS, ArrowRight: SAMPLE_MS }[event.key];
    const instant = Math.max(now - span, (pointed ?? now) + (step ?? Infinity));
    return instant < now ? instant : null;
  }),
);
