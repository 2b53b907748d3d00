/** @file Reads and conditional writes of keys. Names that do not fit into a path are sent in a transaction. */
import { ApiError, path, request, send, usePoll, useWatch } from "../core/api.js";
import { fitsInPath } from "../core/router.js";
import { fromBase64 } from "./values.js";

export const isFolder = (key) => key === "" || key.endsWith("/");

/** Return the directory that contains a key or directory. */
export const parentFolder = (key) => key.slice(0, key.slice(0, -1).lastIndexOf("/") + 1);

const transact = async (operation) => ((await send("PUT", "txn", [{ KV: operation }])).Results ?? []).map((result) => result.KV);

/** Return the entry of a key, or all entries below a directory, as the leader has them. */
export async function readEntries(key, isTree = isFolder(key)) {
  if (fitsInPath(key)) return (await send("GET", path`kv/${key}` + (isTree ? "?recurse" : ""))) ?? [];
  return (await transact({ Verb: "get-tree", Key: key })).filter((entry) => isTree || entry.Key === key);
}

/** Return the entries like `readEntries`, but fail if ACLs hide some of them. */
export async function readAllEntries(key, isTree) {
  if (!fitsInPath(key) || !isTree) return readEntries(key, isTree);
  const target = path`kv/${key}?recurse`;
  const { data, headers } = await request("GET", target);
  if (headers.get("X-Consul-Results-Filtered-By-ACLs") !== "true") return data ?? [];
  throw new ApiError("Permission denied: the token may not read all keys in this directory", `GET /v1/${target}`, 403);
}

/** Return a query whose data is a list with the entry, or empty. */
export function useEntry(key) {
  const watched = useWatch(fitsInPath(key) ? path`kv/${key}` : "");
  const polled = usePoll(fitsInPath(key) ? "" : key, () => readEntries(key, false));
  return fitsInPath(key) ? watched : polled;
}

/** Return a query for the names of the keys and directories in a directory. */
export function useFolder(folder) {
  const watched = useWatch(fitsInPath(folder) ? path`kv/${folder}?keys&separator=/` : "", { isSecondary: true });
  const polled = usePoll(fitsInPath(folder) ? "" : folder, async () => (await readEntries(folder)).map((entry) => entry.Key));
  return fitsInPath(folder) ? watched : polled;
}

/** Write an entry if the key still has its `ModifyIndex`, where 0 means that it does not exist. Return whether it had. */
export async function writeEntry({ Key, Value, Flags = "0", ModifyIndex = 0 }) {
  if (fitsInPath(Key)) return send("PUT", path`kv/${Key}?cas=${ModifyIndex}&flags=${Flags}`, fromBase64(Value));
  try {
    return Boolean(await transact({ Verb: "cas", Key, Value, Flags, Index: ModifyIndex }));
  } catch (error) {
    // A missing permission has the same status.
    if (error.status === 409 && error.message.includes("index is stale")) return false;
    throw error;
  }
}

export const hasSameContent = (a, b) => (a.Value || "") === (b.Value || "") && (a.Flags ?? "0") === (b.Flags ?? "0");

/**
 * Replace `base` by `content`. Return undefined if the key now has that content, or else the entry that another client has
 * written. That has no `ModifyIndex` if the key was deleted.
 */
export async function replaceEntry(base, content) {
  const wanted = { ...base, ...content };
  // Even a write of the same value would reset the lock index.
  const isChange = !base.ModifyIndex || !hasSameContent(base, wanted);
  if (isChange && (await writeEntry(wanted))) return undefined;
  const [stored] = await readEntries(base.Key, false);
  if (!stored) return { Key: base.Key, Flags: base.Flags };
  // An earlier attempt, whose response was lost, may have written it.
  if (hasSameContent(stored, wanted)) return undefined;
  const isAsReviewed = base.ModifyIndex && hasSameContent(stored, base) && stored.Session === base.Session;
  return isAsReviewed && stored.ModifyIndex !== base.ModifyIndex ? replaceEntry(stored, content) : stored;
}

/** Delete the entries that have not changed, and return the others. A transaction takes at most 64. */
export async function deleteEntries(entries) {
  const operations = entries.map(({ Key, ModifyIndex }) => ({ KV: { Verb: "delete-cas", Key, Index: ModifyIndex } }));
  try {
    if (entries.length) await send("PUT", "txn", operations);
    return [];
  } catch (error) {
    const stale = error.operations?.filter(({ What }) => What.endsWith("index is stale")) ?? [];
    if (!stale.length) throw error;
    const changed = stale.map(({ OpIndex }) => entries[OpIndex]);
    return [...changed, ...(await deleteEntries(entries.filter((entry) => !changed.includes(entry))))];
  }
}
