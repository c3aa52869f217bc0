// Builds and updates elements. A string always becomes a text node, never markup.

const SVG_TAGS = ["svg", "path", "line"];

/**
 * @param {string} name a tag, with its classes after dots
 * @param {Attributes} attributes
 * @param {Child[]} children
 */
export function h(name, attributes, ...children) {
  const [tag, ...classes] = name.split(".");
  const element = SVG_TAGS.includes(tag) ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
  if (classes.length > 0) element.classList.add(...classes);
  for (const [key, value] of Object.entries(attributes)) {
    if (value !== false && value !== null && value !== undefined) element.setAttribute(key, value === true ? "" : String(value));
  }
  element.append(...nodes(children));
  return element;
}

/** @type {(child: Child) => Node[]} */
function nodes(child) {
  if (Array.isArray(child)) return child.flatMap(nodes);
  if (child === false || child === null || child === undefined || child === "") return [];
  return [child instanceof Node ? child : document.createTextNode(String(child))];
}

/** @type {(node: Node) => string} */
const identityOf = (node) => `${node.nodeName} ${node instanceof Element ? node.getAttribute("data-key") : null}`;

/**
 * Changes only what differs, so that the focus, a selection and typed text stay. An element with a `data-key` is never reused for another.
 * @type {(parent: Element, content: Child) => void}
 */
export function patch(parent, content) {
  const spare = [...parent.childNodes];
  const wanted = nodes(content).map((next) => {
    const index = spare.findIndex((present) => identityOf(present) === identityOf(next));
    return index < 0 ? next : update(spare.splice(index, 1)[0], next);
  });
  spare.forEach((node) => node.remove());
  // An element that is moved loses the focus, so the others move around that one.
  const focused = wanted.find((node) => node.contains(document.activeElement));
  let position = parent.firstChild;
  for (const node of wanted) {
    if (node === position || node === focused) position = node.nextSibling;
    else parent.insertBefore(node, position);
  }
}

/** @type {(present: Node, next: Node) => Node} */
function update(present, next) {
  if (!(present instanceof Element && next instanceof Element)) {
    if (present.nodeValue !== next.nodeValue) present.nodeValue = next.nodeValue;
    return present;
  }
  for (const name of present.getAttributeNames()) if (!next.hasAttribute(name) && name !== "open") present.removeAttribute(name);
  for (const { name, value } of next.attributes) if (present.getAttribute(name) !== value) present.setAttribute(name, value);
  patch(present, [...next.childNodes]);
  if (present instanceof HTMLSelectElement) present.value = present.querySelector("[selected]")?.getAttribute("value") ?? "";
  return present;
}

/** Has the page drawn again from the data that it has. */
export const redraw = () => dispatchEvent(new Event("redraw"));

/** @type {(title: string, ...children: Child[]) => Element} */
export const card = (title, ...children) => h("section.card", { "aria-label": title, "data-key": title }, h("h2", {}, title), children);

/** @type {(text: string, tone?: string) => Element} */
export const badge = (text, tone = "plain") => h(`span.badge.${tone}`, {}, text);

/** @type {(text: Child) => Element} */
export const faint = (text) => h("span.faint", {}, text);

/**
 * On a phone a row is a block, in which each cell shows the title of its column.
 * @type {(label: string, head: Element[], rows: Element[]) => Element}
 */
export function table(label, head, rows) {
  for (const row of rows) [...row.children].forEach((cell, nth) => cell.setAttribute("data-title", head[nth].textContent ?? ""));
  return h("div.scroll", { tabindex: 0, role: "group", "aria-label": label }, h("table", {}, h("thead", {}, h("tr", {}, head)), h("tbody", {}, rows)));
}

/** @type {(...titles: string[]) => Element[]} */
export const headings = (...titles) => titles.map((title) => h("th", { scope: "col" }, title));

/** @type {(labels: Record<string, string>) => Element[]} */
export const labelBadges = (labels) => Object.entries(labels).map(([key, value]) => badge(`${key}=${value}`));

/** @type {(pool: string, volume: { id: string, name: string }, more?: Record<string, string>) => string} */
export const volumeAddress = (pool, { id, name }, more) => `#volume?${new URLSearchParams({ pool, id, name, ...more })}`;

/** @type {(pool: string, volume: { id: string, name: string }) => Element} */
export const volumeLink = (pool, volume) => h("a", { href: volumeAddress(pool, volume), "data-key": volume.id }, volume.name);
