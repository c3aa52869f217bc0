// The commands on a volume's page. A command that csnap would refuse in the volume's state is left out, and a note says why.

import { choiceField, command, nameField } from "./commands.js";
import { h } from "./dom.js";
import { counted, moment } from "./format.js";

/** An attached volume grows only to a multiple of this. */
const BLOCK_BYTES = 4096;

/** @type {(text: string) => Element} */
const note = (text) => h("p.faint.withheld", { "data-key": text }, text);

/** @type {(volume: Volume, pool: Pool | undefined, csnap: string) => Child} */
export function volumeCommands(volume, pool, csnap) {
  if (!pool?.is_answering) return whileUnanswered(csnap);
  const isMirrored = pool.mirrors.some((mirror) => mirror.volumes.some((it) => it.name === volume.name && it.role !== "primary"));
  if (volume.is_deleted) {
    const gone = note("The volume is deleted, and the trash is not known to have it. It stays listed until its last clone and its last snapshot are gone.");
    return [volume.trashed ? undelete(volume.trashed, csnap) : gone, ofSnapshots(volume, csnap), restore(volume, csnap)];
  }
  if (isMirrored) {
    const reason = note("Only the primary of a mirror can be attached or changed, and this volume is not the primary.");
    return [reason, command("See the state of the mirror", [`${csnap} mirror list`]), ofSnapshots(volume, csnap), restore(volume, csnap)];
  }
  if (volume.blocked !== null) {
    const reason = note("The commands that use this volume return when it is no longer blocked. The notice at the top has the cause.");
    return [reason, command("See the volume's state", [`${csnap} volume show ${volume.name}`]), restore(volume, csnap)];
  }
  return [ofVolume(volume, csnap), ofSnapshots(volume, csnap), restore(volume, csnap)];
}

/** @type {(csnap: string) => Child} */
export const whileUnanswered = (csnap) => [note(`No command can work while the pool's server does not answer. To see why, run ${csnap} health.`)];

/** @type {(trashed: Trashed, csnap: string) => Child} */
export function undelete({ id, name, expires_ms, is_name_taken }, csnap) {
  const [purpose, line] = ["Bring it back from the trash", `${csnap} volume undelete ${id}`];
  const other = nameField("New name", "NAME");
  return [
    note(`The trash keeps ${name} until ${moment(expires_ms)}.${is_name_taken ? " Another volume has that name now." : ""}`),
    is_name_taken ? command(purpose, [`${line} --as `, other], other) : command(purpose, [line]),
  ];
}

/** @type {(volume: Volume, csnap: string) => Child} */
function ofVolume({ name, family, schedule, origin, owner, size_bytes }, csnap) {
  const used = family[0].list?.rows.map((row) => row.name) ?? [];
  const taken = nameField("Name of the snapshot", "NAME", (text) => (text.includes("..") ? "A snapshot's name has no two dots in a row." : used.includes(text) && "The volume has a snapshot of that name."));
  const padding = owner ? (BLOCK_BYTES - (size_bytes % BLOCK_BYTES)) % BLOCK_BYTES : 0;
  return [
    command("Give it to a QEMU guest", [`${csnap} qemu ${name}`]),
    command("Take a snapshot", [`${csnap} snapshot create ${name}@`, taken], taken),
    origin
      ? note(`csnap does not grow an adopted origin. Grow ${origin} first, and then give its new size to ${csnap} volume resize.`)
      : command("Grow it", [`${csnap} volume resize ${name} --size +${padding ? `${10 * 2 ** 30 + padding}B` : "10G"}`]),
    // The command would change the interval and the count of an existing schedule.
    !schedule && command("Take a snapshot every hour", [`${csnap} schedule set ${name} --every 1h --keep 24`]),
  ];
}

/** @type {(volume: Volume, csnap: string) => Child} */
function ofSnapshots(volume, csnap) {
  const { name, family, owner, blocked, is_deleted, is_encrypted, pool_encrypts } = volume;
  const { list, snapshots } = family[0];
  if (!list && snapshots > 0) return note("The commands for a snapshot are missing, because the server has not listed the snapshots. The page keeps asking.");
  const rows = (list?.rows ?? []).filter((row) => !row.is_deleted).reverse();
  if (!list || rows.length === 0) return null;
  // No snapshot or backup is preselected: after a rollback, the newest one may hold the discarded contents.
  const snapshot = choiceField("Snapshot", "SNAPSHOT", rows.map((row) => [row.name, `${row.name}, ${moment(row.created_ms)}`]));
  const clone = nameField(pool_encrypts && !is_encrypted ? "Name of the copy" : "Name of the clone", "NAME");
  const rollback = owner
    ? note(`A rollback needs a volume that no guest owns or has attached (now: ${owner}). Stop the guest first.`)
    : command("Roll back to it", [`${csnap} snapshot rollback ${name}@`, snapshot]);
  return [
    h("div.fields.divided", { "data-key": "snapshot" }, snapshot.element),
    list.left_out > 0 && note(`The choice lacks ${counted(list.left_out, "older snapshot")}. Show them in the tree above to choose one.`),
    pool_encrypts && !is_encrypted
      ? [note("This pool encrypts new volumes, and a clone of an unencrypted volume cannot be encrypted."), command("Copy it to an encrypted volume", [`${csnap} volume create `, clone, ` --from ${name}@`, snapshot], clone)]
      : command("Clone the snapshot", [`${csnap} clone ${name}@`, snapshot, " ", clone], clone),
    blocked === null && rollback,
    !is_deleted && backUp(volume, snapshot, csnap),
  ];
}

/** @type {(volume: Volume, snapshot: import("./commands.js").Field, csnap: string) => Child} */
function backUp({ name, is_encrypted, repositories, known_repositories, encrypted_repositories }, snapshot, csnap) {
  const readable = known_repositories.filter((known) => !repositories.some((it) => it.name === known && it.failure !== null));
  const usable = readable.filter((it) => !is_encrypted || encrypted_repositories.includes(it));
  const unfit = readable.filter((it) => !usable.includes(it));
  const preferred = [...repositories.map((it) => it.name), ...usable].find((it) => usable.includes(it));
  const repository = choiceField("Repository", "REPOSITORY", usable.map((it) => [it, it]), preferred);
  return [
    usable.length > 0 && command("Back it up", [`${csnap} backup ${name}@`, snapshot, " --repo ", repository], repository),
    unfit.length > 0 && note(`A backup to ${unfit.join(" or ")} is not offered: the volume is encrypted, and needs a reachable repository that has a passphrase.`),
  ];
}

/** @type {(volume: Volume, csnap: string) => Child} */
function restore({ repositories }, csnap) {
  const stored = repositories
    .filter((it) => it.failure === null)
    .flatMap((it) => it.backups.map((backup) => ({ ...backup, words: `${backup.selector} --repo ${it.name}`, title: `${backup.snapshot}, ${moment(backup.taken_ms)}, in ${it.name}` })))
    .sort((a, b) => b.taken_ms - a.taken_ms);
  const backup = choiceField("Backup", "BACKUP", stored.map((it) => [it.words, it.title]));
  const restored = nameField("Name of the new volume", "NAME");
  return [
    stored.length > 0 && [
      h("div.fields.divided", { "data-key": "backup" }, backup.element),
      command("Restore the backup", [`${csnap} restore `, backup, " --alone --as ", restored], restored),
    ],
    repositories.map(({ name, failure, left_out }) =>
      failure === null
        ? left_out > 0 && command(`List the ${counted(left_out, "older backup")} in ${name} too`, [`${csnap} repo show ${name}`])
        : note(`No backup to ${name} and no restore from it is offered, because that repository cannot be read.`),
    ),
  ];
}
