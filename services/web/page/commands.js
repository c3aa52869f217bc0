// Commands to copy, and the fields that complete them. A command can be copied only when it runs as shown.

import { faint, h, redraw } from "./dom.js";

const NAME = /^[A-Za-z0-9][\w.-]{0,127}$/;
const NAME_RULE = "A name has up to 128 letters, digits, dots, hyphens and underscores, and begins with a letter or a digit.";

/**
 * What the viewer has typed or chosen on this page, by the field's label.
 * @type {Map<string, string>}
 */
const choices = new Map();

export const forgetChoices = () => choices.clear();

/** @typedef {{ element: Element, value: string | null, placeholder: string }} Field */

/**
 * `objection` says why a well-formed name would be refused.
 * @type {(label: string, placeholder: string, objection?: (name: string) => string | false) => Field}
 */
export function nameField(label, placeholder, objection) {
  const text = choices.get(label)?.trim() ?? "";
  const fault = text !== "" && (NAME.test(text) ? objection?.(text) : NAME_RULE);
  const input = h("input", { "data-field": label, value: choices.get(label) ?? "", "aria-invalid": fault && "true", autocapitalize: "none", spellcheck: "false" });
  const hint = fault && h("span.hint", {}, fault);
  return { element: h("label.field", {}, faint(label), input, hint), value: text !== "" && !fault ? text : null, placeholder };
}

/**
 * The first default stays chosen, so that a refresh changes no command.
 * @type {(label: string, placeholder: string, options: [value: string, title: string][], preferred?: string) => Field}
 */
export function choiceField(label, placeholder, options, preferred) {
  if (!choices.has(label) && preferred !== undefined) choices.set(label, preferred);
  const value = options.find(([it]) => it === choices.get(label))?.[0] ?? null;
  const all = value === null ? [["", "Choose…"], ...options] : options;
  const items = all.map(([it, title]) => h("option", { value: it, "data-key": it, selected: it === (value ?? "") }, title));
  return { element: h("label.field", {}, faint(label), h("select", { "data-field": label }, items)), value, placeholder };
}

/**
 * `words` are joined as they are. The command shows the fields of `own`.
 * @type {(purpose: string, words: (string | Field)[], ...own: Field[]) => Element}
 */
export function command(purpose, words, ...own) {
  const isComplete = words.every((word) => typeof word === "string" || word.value !== null);
  const line = words.map((word) => (typeof word === "string" ? word : (word.value ?? h("var", {}, word.placeholder))));
  return h(
    "div.command",
    { "data-key": purpose },
    h("span", {}, purpose),
    h("div.fields", {}, own.map((field) => field.element)),
    h("code", {}, line),
    h("button", { "data-copy": isComplete && line.join(""), disabled: !isComplete, "aria-label": `Copy: ${purpose}` }, "Copy"),
  );
}

addEventListener("input", ({ target }) => {
  if (!((target instanceof HTMLInputElement || target instanceof HTMLSelectElement) && target.dataset.field)) return;
  choices.set(target.dataset.field, target.value);
  redraw();
});

addEventListener("click", async ({ target }) => {
  if (!(target instanceof HTMLButtonElement && target.dataset.copy)) return;
  // If the browser refuses, the user can copy the selection.
  getSelection()?.selectAllChildren(target.previousElementSibling ?? target);
  await navigator.clipboard.writeText(target.dataset.copy);
  target.textContent = "Copied";
});
