/** @file Reads and conditional writes of keys. Names that do not fit into a path are sent in a transaction. */
import { ApiError, path, request, send, usePoll, useWatch } from "../core/api.js";
import { fitsInPath } from "../core/router.js";
import { fromBase64 } from "./values.js";

export const isFolder = (key) => key === "" || key.endsWith("/");

/** Return the directory that contains a key or directory. */
export const parentFolder = (key) => key.slice(0, key.slice(0, -1).lastIndexOf("/") + 1);

const transact = async (operation) => ((await send("PUT", "txn", [{ KV: operation }])).Results ?? []).map((result) => result.KV);

/** Return the entry of a key, or all entries below a directory, as the leader has them. */
export async function readEntries(key) {
  if (fitsInPath(key)) return (await send("GET", path`kv/${key}` + (isFolder(key) ? "?recurse" : ""))) ?? [];
  return (await transact({ Verb: "get-tree", Key: key })).filter((entry) => isFolder(key) || entry.Key === key);
}

/** Return the entries like `readEntries`, but fail if ACLs hide some of them. */
export async function readAllEntries(key) {
  if (!fitsInPath(key) || !isFolder(key)) return readEntries(key);
  const target = path`kv/${key}?recurse`;
  const { data, headers } = await request("GET", target);
  if (headers.get("X-Consul-Results-Filtered-By-ACLs") !== "true") return data ?? [];
  throw new ApiError("Permission denied: the token may not read all keys in this directory", `GET /v1/${target}`, 403);
}

/** Return a query whose data is a list with the entry, or empty. */
export function useEntry(key) {
  const watched = useWatch(fitsInPath(key) ? path`kv/${key}` : "");
  const polled = usePoll(fitsInPath(key) ? "" : key, () => readEntries(key));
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

/** Delete all entries, or none if one has changed. A transaction takes at most 64. */
export function deleteEntries(entries) {
  return send(
    "PUT",
    "txn",
    entries.map(({ Key, ModifyIndex }) => ({ KV: { Verb: "delete-cas", Key, Index: ModifyIndex } })),
  );
}
