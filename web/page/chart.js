// A line chart of the cluster's recent rates.

import { faint, h } from "./dom.js";
import { duration } from "./format.js";

const WIDTH = 600;
const HEIGHT = 100;
const SPAN_MS_MIN = 60_000;

/** @typedef {{ name: string, of: (rate: Rate) => number }} Series */

/**
 * The least round number that is no smaller.
 * @type {(value: number, base: number) => number}
 */
function ceiling(value, base) {
  const unit = base ** Math.floor(Math.log(Math.max(value, 2)) / Math.log(base));
  return unit * ([1, 2, 4, 6, 10, 20, 40, 60, 100, 200, 400, 600].find((step) => step * unit >= Math.max(value, 2)) ?? base);
}

/** @type {(title: string, overview: Overview, all: Series[], format: (value: number) => string, base?: number) => Element} */
export function chart(title, { history, now_ms }, all, format, base = 1000) {
  const span = Math.max(SPAN_MS_MIN, now_ms - (history[0]?.[0] ?? now_ms));
  const top = ceiling(Math.max(0, ...history.flatMap(([, rate]) => (rate ? all.map((series) => series.of(rate)) : []))), base);
  /** @type {(series: Series) => string} */
  const path = (series) =>
    history
      .map(([time, rate], index) => {
        if (!rate) return "";
        const [x, y] = [WIDTH * (1 - (now_ms - time) / span), HEIGHT * (1 - series.of(rate) / top)];
        return `${history[index - 1]?.[1] ? "L" : "M"}${x.toFixed(1)} ${y.toFixed(1)}`;
      })
      .join("");
  const last = history.at(-1)?.[1];
  const legend = all.map((series, nth) => h(`span.key.series-${nth}`, {}, faint(series.name), " ", h("b", {}, last ? format(series.of(last)) : "–")));
  const label = `${title} in the last ${duration(span / 1000)}, on a scale up to ${format(top)}`;
  return h(
    "figure.card.chart",
    {},
    h("figcaption", {}, h("h2", {}, title), legend),
    h("div.axis", {}, format(top)),
    h(
      "svg",
      { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img", "aria-label": label },
      [0, HEIGHT / 2, HEIGHT].map((y) => h("line", { x2: WIDTH, y1: y, y2: y })),
      all.map((series, nth) => h(`path.series-${nth}`, { d: path(series) })),
    ),
    h("div.axis", {}, h("span", {}, `${duration(span / 1000)} ago`), h("span", {}, "now")),
  );
}
