/** @file Actions on a key or a directory. They affect only the keys that their dialog lists. */
import { encodeKeys, isRefusal } from "../core/api.js";
import { count, listNames } from "../core/format.js";
import { keyLink, navigate } from "../core/router.js";
import { deleteEntries, isFolder, parentFolder, readAllEntries, readEntries, replaceEntry } from "../keys/requests.js";
import { cli, confirmAction, Conflict, requireUnchanged, shell } from "./confirm.js";

const TRANSACTION_SIZE = 64;
const MAX_COMMANDS = 200;

/** Download the keys in the format of `discovery kv export`. */
export async function exportKeys(key, isTree) {
  const entries = (await readAllEntries(key, isTree)).map(({ Key, Flags, Value }) => ({
    key: Key,
    flags: Flags,
    value: Value ?? "",
  }));
  const href = URL.createObjectURL(new Blob([encodeKeys(entries, "\t"), "\n"], { type: "application/json" }));
  Object.assign(document.createElement("a"), { href, download: `${key.split("/").findLast(Boolean) ?? "keys"}.json` }).click();
  URL.revokeObjectURL(href);
}

function describeLocks(entries) {
  const locked = entries.filter((entry) => entry.Session).length;
  return locked ? `Sessions lose ${count(locked, "lock")}.` : "";
}

async function deleteBatch(entries) {
  const names = (await deleteEntries(entries)).map((entry) => entry.Key);
  if (names.length) throw new Conflict(`Changed in the meantime, and not deleted: ${names.join(", ")}`, names.length);
}

export async function deleteKeys(key, isTree) {
  const entries = await readEntries(key, isTree);
  if (!entries.length) throw new Error(`${key} does not exist.`);
  const batches = Map.groupBy(entries, (_, position) => Math.floor(position / TRANSACTION_SIZE));
  const command = cli("kv delete", (isTree ? "-recurse " : "") + shell`${key}`);
  confirmAction({
    title: `Delete ${count(entries.length, "key")}?`,
    text: "Keys that change in the meantime are not deleted. Only keys that the history records can be restored.",
    remains: describeLocks(entries),
    items: entries.map((entry) => entry.Key),
    verb: `Delete ${count(entries.length, "key")}`,
    isDestructive: true,
    steps: () => [...batches.values()].map((batch) => ({ command, size: batch.length, run: () => deleteBatch(batch) })),
    onDone: () => navigate(keyLink(parentFolder(key))),
  });
}

function copyCommand(entry, Key, isMove) {
  const commands = [
    `! ${cli("kv get", shell`${Key}`)} 2>/dev/null`,
    `value=$(${cli("kv get", shell`-base64 ${entry.Key}`)})`,
    cli("kv put", shell`-base64 -flags ${entry.Flags} ${Key} "$value"`),
    isMove && cli("kv delete", shell`${entry.Key}`),
  ];
  return commands.filter(Boolean).join(" &&\n  ");
}

/** Copy an entry. A move deletes the original afterwards, so an interruption loses nothing. */
async function copyEntry(entry, Key, isMove) {
  const { Value, Flags } = entry;
  if (await replaceEntry({ Key }, { Value, Flags })) throw new Conflict(`Another client has created ${Key} in the meantime.`);
  if (!isMove) return;
  const changed = await deleteEntries([entry]).catch((error) => {
    throw isRefusal(error) || error.status === 409 ? new Conflict(`Copied to ${Key}, but not deleted: ${error.message}`) : error;
  });
  if (changed.length) throw new Conflict(`Changed in the meantime, and not deleted. ${Key} has its earlier value.`);
}

/** Return the new name of `key`. A folder remains a folder, and a key that is moved to a folder retains its last segment. */
function resolveTarget(key, isTree, typed) {
  const name = typed.replace(/^\/+/, "");
  if (isTree) return isFolder(name) ? name : `${name}/`;
  return isFolder(name) ? name + key.slice(parentFolder(key).length) : name;
}

async function copyKeys(key, isTree, isMove) {
  const entries = await readEntries(key, isTree);
  const verb = `${isMove ? "Move" : "Duplicate"} ${count(entries.length, "key")}`;
  const rename = (entry, target) => resolveTarget(key, isTree, target) + entry.Key.slice(key.length);
  const toStep = (entry, newKey) => ({
    name: entry.Key,
    command: entries.length > MAX_COMMANDS ? "" : copyCommand(entry, newKey, isMove),
    run: () => copyEntry(entry, newKey, isMove),
  });
  async function check({ target }) {
    const existing = new Set((await readEntries(resolveTarget(key, isTree, target), isTree)).map((entry) => entry.Key));
    const taken = entries.map((entry) => rename(entry, target)).filter((name) => existing.has(name));
    const verb = taken.length > 1 ? "exist" : "exists";
    if (taken.length) throw new Error(`${listNames(taken)} already ${verb}. Nothing was written. Choose a different name.`);
    const indexes = new Map((await readEntries(key, isTree)).map((entry) => [entry.Key, entry.ModifyIndex]));
    const changed = entries.filter((entry) => indexes.get(entry.Key) !== entry.ModifyIndex).map((entry) => entry.Key);
    requireUnchanged(!changed.length, listNames(changed));
  }
  confirmAction({
    title: `${verb}?`,
    text: "Existing keys are not overwritten.",
    remains: isMove ? describeLocks(entries) : "",
    items: entries.map((entry) => entry.Key),
    fields: [{ name: "target", label: "New name", value: key, required: true }],
    verb,
    check,
    steps: ({ target }) => entries.map((entry) => toStep(entry, rename(entry, target))),
    onDone: ({ target }) => navigate(keyLink(resolveTarget(key, isTree, target), !isTree)),
  });
}

/** `isTree`: the actions affect all keys that begin with `key`. */
export const listKeyActions = (key, isTree) => [
  { label: "Duplicate", run: () => copyKeys(key, isTree, false) },
  { label: "Move", run: () => copyKeys(key, isTree, true) },
  { label: "Delete", run: () => deleteKeys(key, isTree) },
];
