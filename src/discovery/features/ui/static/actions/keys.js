/** @file Actions on a key or a directory. They affect only the keys that their dialog lists. */
import { encodeKeys } from "../core/api.js";
import { count } from "../core/format.js";
import { keyLink, navigate } from "../core/router.js";
import { deleteEntries, isFolder, parentFolder, readAllEntries, readEntries, writeEntry } from "../keys/requests.js";
import { cli, confirmAction, shell } from "./confirm.js";

const TRANSACTION_SIZE = 64;
const MAX_COMMANDS = 200;

/** Download the keys in the format of `discovery kv export`. */
export async function exportKeys(key) {
  const entries = (await readAllEntries(key)).map(({ Key, Flags, Value }) => ({ key: Key, flags: Flags, value: Value ?? "" }));
  const href = URL.createObjectURL(new Blob([encodeKeys(entries, "\t"), "\n"], { type: "application/json" }));
  Object.assign(document.createElement("a"), { href, download: `${key.split("/").findLast(Boolean) ?? "keys"}.json` }).click();
  URL.revokeObjectURL(href);
}

function describeLocks(entries) {
  const locked = entries.filter((entry) => entry.Session).length;
  return locked ? `Sessions lose ${count(locked, "lock")}.` : "";
}

async function deleteKeys(key) {
  const entries = await readEntries(key);
  const batches = Map.groupBy(entries, (_, position) => Math.floor(position / TRANSACTION_SIZE));
  const command = cli("kv delete", (isFolder(key) ? "-recurse " : "") + shell`${key}`);
  confirmAction({
    title: `Delete ${count(entries.length, "key")}?`,
    text: "This cannot be undone. Keys that change in the meantime are not deleted.",
    remains: describeLocks(entries),
    items: entries.map((entry) => entry.Key),
    verb: `Delete ${count(entries.length, "key")}`,
    isDestructive: true,
    steps: () => [...batches.values()].map((batch) => ({ command, run: () => deleteEntries(batch) })),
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
  if (!(await writeEntry({ ...entry, Key, ModifyIndex: 0 }))) throw new Error(`${Key} already exists. Choose a different name.`);
  if (isMove) await deleteEntries([entry]);
}

/** Return the new name of `key`. A folder remains a folder, and a key that is moved to a folder retains its last segment. */
function resolveTarget(key, typed) {
  const name = typed.replace(/^\/+/, "");
  if (isFolder(key)) return isFolder(name) ? name : `${name}/`;
  return isFolder(name) ? name + key.slice(parentFolder(key).length) : name;
}

async function copyKeys(key, isMove) {
  const entries = await readEntries(key);
  const verb = `${isMove ? "Move" : "Duplicate"} ${count(entries.length, "key")}`;
  const toStep = (entry, newKey) => ({
    command: entries.length > MAX_COMMANDS ? "" : copyCommand(entry, newKey, isMove),
    run: () => copyEntry(entry, newKey, isMove),
  });
  confirmAction({
    title: `${verb}?`,
    text: "Existing keys are not overwritten.",
    remains: isMove ? describeLocks(entries) : "",
    items: entries.map((entry) => entry.Key),
    fields: [{ name: "target", label: "New name", value: key, required: true }],
    verb,
    steps: ({ target }) => entries.map((entry) => toStep(entry, resolveTarget(key, target) + entry.Key.slice(key.length))),
    onDone: ({ target }) => navigate(keyLink(resolveTarget(key, target))),
  });
}

export const listKeyActions = (key) => [
  { label: "Duplicate", run: () => copyKeys(key, false) },
  { label: "Move", run: () => copyKeys(key, true) },
  { label: "Delete", shortcut: "Delete", run: () => deleteKeys(key) },
];
