// The tree of a volume's ancestors, snapshots and clones, in the order of `csnap volume tree`.

import { command } from "./commands.js";
import { badge, faint, h, labelBadges, volumeAddress, volumeLink } from "./dom.js";
import { counted, moment, size } from "./format.js";

/** @type {(kind: string, key: string, title: Child, about: Child, children: Element[]) => Element} */
const branch = (kind, key, title, about, children) =>
  h("li", { "data-key": key }, h(`div.node.${kind}`, {}, h("span", {}, title), about), children.length > 0 && h("ul", {}, children));

/** @type {(owners: string[]) => Child} */
export const holdBadge = (owners) => owners.length > 0 && badge(`held by ${owners.join(", ")}`);

/** @type {(volume: Volume, csnap: string) => Child} */
export function tree(volume, csnap) {
  const { pool, name, family, ancestors, clones_left_out } = volume;

  /** @type {(member: Member) => Element} */
  function ofMember(member) {
    const clones = family.filter((clone) => clone.parent?.name === member.name);
    const clonesOf = (/** @type {string} */ snapshot) => clones.filter((clone) => clone.parent?.snapshot === snapshot).map(ofMember);
    const rows = member.list?.rows ?? [];
    const listed = rows.map((row) => {
      const isBranch = row.is_base && row !== rows.at(-1);
      const marks = [isBranch && badge(`${member.name} continues from here`, "accent"), holdBadge(row.held_by), row.is_deleted && badge("deleted"), labelBadges(row.labels)];
      return branch("snapshot", row.name, `@${row.name}`, [faint(`${moment(row.created_ms)}, alone holds ${size(row.own_bytes)}`), marks], clonesOf(row.name));
    });
    const cloned = [...new Set(clones.map((clone) => clone.parent?.snapshot ?? ""))].filter((snapshot) => rows.every((row) => row.name !== snapshot));
    const leftOut = member.list ? member.list.left_out : member.snapshots - cloned.length;
    const isOwn = member === family[0];
    const more = member.list
      ? h("a", { href: volumeAddress(pool, volume, { all: "true" }) }, `Show ${counted(leftOut, "older snapshot")}`)
      : faint(`${counted(leftOut, "snapshot")} not ${isOwn ? "known" : "listed here"}`);
    const children = [...(leftOut > 0 ? [branch("more", "", more, null, [])] : []), ...cloned.map((it) => branch("snapshot", it, `@${it}`, null, clonesOf(it))), ...listed];
    return branch(isOwn ? "volume.current" : "volume", member.id, isOwn ? h("b", {}, name) : volumeLink(pool, member), faint(`uses ${size(member.used_bytes)}`), children);
  }

  const root = ancestors.reduce(
    (child, { id, name: parent, snapshot }) => branch("volume", parent, id ? volumeLink(pool, { id, name: parent }) : parent, null, [branch("snapshot", snapshot, `@${snapshot}`, null, [child])]),
    ofMember(family[0]),
  );
  return [
    h("div.scroll", { tabindex: 0, role: "group", "aria-label": "Family tree" }, h("ul.tree", {}, root)),
    clones_left_out > 0 && command(`List the ${counted(clones_left_out, "further clone")} too`, [`${csnap} volume tree ${name}`]),
  ];
}
