// The tree of a volume's ancestors, snapshots and clones, in the order of `csnap volume tree`.

import { command } from "./commands.js";
import { badge, faint, h, labelBadges, volumeAddress, volumeLink } from "./dom.js";
import { counted, moment, size } from "./format.js";

/** @type {(kind: string, key: string, title: Child, about: Child, children: Element[]) => Element} */
const branch = (kind, key, title, about, children) =>
  h("li", { "data-key": key }, h(`div.node.${kind}`, {}, h("span", {}, title), about), children.length > 0 && h("ul", {}, children));

/**
 * Names a node's parent where the tree is too deep to show that by indentation.
 * @type {(text: string) => Element}
 */
const lineage = (text) => h("span.faint.lineage", {}, text);

/** @type {(owners: string[]) => Child} */
export const holdBadge = (owners) => owners.length > 0 && badge(`held by ${owners.join(", ")}`);

/** @type {(volume: Volume, isAnswering: boolean, csnap: string) => Child} */
export function tree(volume, isAnswering, csnap) {
  const { pool, name, family, ancestors, clones_left_out } = volume;

  /** @type {(member: Member, count: number) => Child} */
  function unlisted(member, count) {
    if (member.list) return h("a", { href: volumeAddress(pool, volume, { all: "true" }) }, `Show ${counted(count, "older snapshot")}`);
    const failure = isAnswering ? member.failure : "the pool's server does not answer";
    if (failure) return faint(`${counted(count, "snapshot")} not known: ${failure}`);
    return [faint(`${counted(count, "snapshot")} left out of this large tree; see `), h("a", { href: volumeAddress(pool, member) }, `the page of ${member.name}`)];
  }

  /** @type {(member: Member) => Element} */
  function ofMember(member) {
    const clones = family.filter((clone) => clone.parent?.name === member.name);
    const clonesOf = (/** @type {string} */ snapshot) => clones.filter((clone) => clone.parent?.snapshot === snapshot).map(ofMember);
    const rows = member.list?.rows ?? [];
    const listed = rows.map((row) => {
      const isBranch = row.is_base && row !== rows.at(-1);
      const marks = [isBranch && badge(`${member.name} continues from here`, "accent"), holdBadge(row.held_by), row.is_deleted && badge("deleted"), labelBadges(row.labels)];
      return branch("snapshot", row.name, `@${row.name}`, [lineage(`of ${member.name}`), faint(`${moment(row.created_ms)}, alone holds ${size(row.own_bytes)}`), marks], clonesOf(row.name));
    });
    const cloned = [...new Set(clones.map((clone) => clone.parent?.snapshot ?? ""))].filter((snapshot) => rows.every((row) => row.name !== snapshot));
    const leftOut = member.list ? member.list.left_out : member.snapshots - cloned.length;
    const isOwn = member === family[0];
    const children = [
      ...(leftOut > 0 ? [branch("more", "", unlisted(member, leftOut), null, [])] : []),
      ...cloned.map((it) => branch("snapshot", it, `@${it}`, lineage(`of ${member.name}`), clonesOf(it))),
      ...listed,
    ];
    const about = [faint(`uses ${size(member.used_bytes)}`), member.parent && lineage(`clone of ${member.parent.name}@${member.parent.snapshot}`)];
    return branch(isOwn ? "volume.current" : "volume", member.id, isOwn ? h("b", {}, name) : volumeLink(pool, member), about, children);
  }

  const root = ancestors.reduce(
    (child, { id, name: parent, snapshot }) => branch("volume", parent, id ? volumeLink(pool, { id, name: parent }) : parent, null, [branch("snapshot", snapshot, `@${snapshot}`, null, [child])]),
    ofMember(family[0]),
  );
  const isPartial = clones_left_out > 0 || family.some((member) => member.snapshots > 0 && !member.list);
  return [
    h("div.scroll", { tabindex: 0, role: "group", "aria-label": "Family tree" }, h("ul.tree", {}, root)),
    clones_left_out > 0 && faint(`This large tree leaves out ${counted(clones_left_out, "further clone")}.`),
    isAnswering && isPartial && command("Print the whole tree", [`${csnap} volume tree ${name}`]),
  ];
}
