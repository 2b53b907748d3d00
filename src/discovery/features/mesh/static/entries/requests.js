/** @file Reads, validation and conditional writes of config entries. Entries stay text, which keeps long numbers exact. */
import { cli, shell } from "../../../ui/static/actions/confirm.js";
import { path, request, send } from "../../../ui/static/core/api.js";
import { link } from "../../../ui/static/core/router.js";
import { formatJson } from "../../../ui/static/keys/values.js";

const COMPUTED_FIELD = /,\n {2}"(CreateIndex|ModifyIndex|Hash)": \d+|,\n {2}"Status": \{(\n[^]*?\n {2})?\}/g;

/** Return whether a condition in the `Status` of a gateway or route reports a problem. */
const isProblem = ({ Type, Status }) => Status === (Type === "Conflicted" ? "True" : "False");

const toBytes = (text) => new TextEncoder().encode(text);

export const entryLink = ({ Kind, Name }) => link("config", Kind, Name);

/** Return `text`, `index` and `problems` of an entry. If it does not exist, they are empty and 0. */
export async function readEntry({ Kind, Name }, options) {
  // The browser would log the status 404 of a missing entry as an error.
  const names = await request("GET", path`config-entries?name=${Name}`, options);
  if (!names.data.some((entry) => entry.Kind === Kind)) return { text: "", index: 0, problems: [] };
  const { data, text } = await request("GET", path`config/${Kind}/${Name}`, options);
  const problems = (data.Status?.Conditions ?? []).filter(isProblem);
  return { text: formatJson(text).replace(COMPUTED_FIELD, ""), index: data.ModifyIndex, problems };
}

/**
 * Let the servers check a change. Return its `Kind` and `Name`, and the `stored` entry that it would replace.
 * The primary datacenter executes the writes of the others, so the entry and its index come from there.
 */
async function check(target, body) {
  const location = await send("PUT", target, body);
  return { ...location, stored: await readEntry(location, { params: { dc: location.Datacenter } }) };
}

export const checkWrite = (text) => check("config-entries/validate", toBytes(text));
export const checkDeletion = ({ Kind, Name }) => check("config-entries/validate?delete", { Kind, Name });

/** Return the datacenter that executes the writes of an entry. Only its indexes are valid for compare-and-set. */
export const findPrimary = async ({ Kind, Name }) =>
  (await send("PUT", "config-entries/validate?delete", { Kind, Name })).Datacenter;

/** Execute a checked change. Return false if the entry has changed since the check. */
export const writeEntry = ({ stored }, text) => send("PUT", `config?cas=${stored.index}`, toBytes(text));
export const deleteEntry = ({ Kind, Name, stored }) => send("DELETE", path`config/${Kind}/${Name}?cas=${stored.index}`);

const isEmpty = (value) => !value || (typeof value === "object" && Object.values(value).every(isEmpty));

/** Return whether `current` has all values of `wanted`, and none of those that `wanted` removes from `old`. */
export function isApplied(wanted, old, current) {
  if (isEmpty(wanted)) return isEmpty(current);
  if (typeof wanted !== "object" || !current) return wanted === current;
  if (Array.isArray(wanted) && wanted.length !== current.length) return false;
  return Object.keys({ ...(!Array.isArray(old) && old), ...wanted }).every((key) =>
    isApplied(wanted[key], old?.[key], current[key]),
  );
}

export function writeCommand({ Kind, stored }, text) {
  const command = cli("config write", `-cas -modify-index ${stored.index}`);
  // A private key does not belong into the history of a shell.
  return Kind === "inline-certificate" ? `${command} entry.json` : `${command} - <<'END'\n${text.trim()}\nEND`;
}

export const deleteCommand = ({ Kind, Name, stored }) =>
  cli("config delete", shell`-kind ${Kind} -name ${Name} -cas -modify-index ${stored.index}`);
