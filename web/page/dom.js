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

/**
 * Changes only what differs, so that the focus, a selection and typed text stay.
 * @type {(parent: Element, content: Child) => void}
 */
export function patch(parent, content) {
  const wanted = nodes(content);
  wanted.forEach((next, index) => {
    const present = parent.childNodes[index];
    if (!present) parent.append(next);
    else if (present.nodeName !== next.nodeName) present.replaceWith(next);
    else if (present instanceof Element && next instanceof Element) update(present, next);
    else if (present.nodeValue !== next.nodeValue) present.nodeValue = next.nodeValue;
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild?.remove();
}

/** @type {(present: Element, next: Element) => void} */
function update(present, next) {
  for (const name of present.getAttributeNames()) if (!next.hasAttribute(name)) present.removeAttribute(name);
  for (const { name, value } of next.attributes) if (present.getAttribute(name) !== value) present.setAttribute(name, value);
  if (present instanceof HTMLInputElement && present !== document.activeElement) present.value = present.defaultValue;
  patch(present, [...next.childNodes]);
}

/** @type {(title: string, ...children: Child[]) => Element} */
export const card = (title, ...children) => h("section.card", { "aria-label": title }, h("h2", {}, title), children);

/** @type {(text: string, tone?: string) => Element} */
export const badge = (text, tone = "plain") => h(`span.badge.${tone}`, {}, text);

/** @type {(text: Child) => Element} */
export const faint = (text) => h("span.faint", {}, text);

/** @type {(label: string, head: Child[], rows: Child[]) => Element} */
export const table = (label, head, rows) =>
  h("div.scroll", { tabindex: 0, role: "group", "aria-label": label }, h("table", {}, h("thead", {}, h("tr", {}, head)), h("tbody", {}, rows)));

/** @type {(...titles: string[]) => Element[]} */
export const headings = (...titles) => titles.map((title) => h("th", { scope: "col" }, title));

/** @type {(purpose: string, line: string) => Element} */
export const command = (purpose, line) =>
  h("div.command", {}, faint(purpose), h("code", {}, line), h("button", { "data-copy": line, "aria-label": `Copy: ${purpose}` }, "Copy"));

/** @type {(pool: string, name: string) => Element} */
export const volumeLink = (pool, name) => h("a", { href: `#volume?${new URLSearchParams({ pool, name })}` }, name);
