/**
 * @file Writes of intentions. `connect/intentions/exact` changes a single one. Only the `service-intentions` entry of the
 * destination can express a remote source, a name with a slash, and the metadata of intentions without an ID, which they share.
 */
import { path, request, send } from "../../ui/static/core/api.js";
import { count } from "../../ui/static/core/format.js";
import { findPrimary } from "./entries/requests.js";

const isSameName = (a, b) => a.toLowerCase() === b.toLowerCase();
const toSourceName = ({ SourceName, SourcePeer, SourceSamenessGroup }) => ({
  Name: SourceName,
  Peer: SourcePeer,
  SamenessGroup: SourceSamenessGroup,
});
const isSameSource = (a, b) => isSameName(a.Name, b.Name) && a.Peer === b.Peer && a.SamenessGroup === b.SamenessGroup;
const qualify = (namespace, name) => (namespace && namespace !== "default" ? `${namespace}/${name}` : name);

/** Return the source as the API and the CLI name it. Only intentions with an ID can have another namespace, such as `*`. */
export const fullSource = ({ SourceNS, SourceName }) => qualify(SourceNS, SourceName);
export const fullDestination = ({ DestinationNS, DestinationName }) => qualify(DestinationNS, DestinationName);
const exactTarget = (intention) =>
  path`connect/intentions/exact?source=${fullSource(intention)}&destination=${fullDestination(intention)}`;

/** Return the warning for a write of the entry that has `intentions`, or an empty text. */
export function describeLostIds(intentions) {
  const affected = intentions.filter((intention) => intention.ID);
  const own = affected.filter(({ Meta }) => listMeta(Meta).length).map((each) => `${each.SourceName} (${listMeta(each.Meta)})`);
  const lostMeta = own.length ? ` These also lose their own metadata: ${own.join(", ")}.` : "";
  return affected.length ? `The intentions for ${affected[0].DestinationName} lose their IDs.${lostMeta}` : "";
}

export const listSiblings = (intentions, base) =>
  intentions.filter((other) => isSameName(fullDestination(other), fullDestination(base)));

export const findIntention = (intentions, base) =>
  listSiblings(intentions, base).find(
    (other) => isSameSource(toSourceName(other), toSourceName(base)) && isSameName(fullSource(other), fullSource(base)),
  );

export const listMeta = (meta) =>
  Object.entries(meta ?? {})
    .map(([key, value]) => `${key} = ${value}`)
    .sort();

export const needsEntry = ({ SourceName, DestinationName, SourcePeer, SourceSamenessGroup }) =>
  Boolean(SourcePeer || SourceSamenessGroup) || (SourceName + DestinationName).includes("/");

/** Replace the source of `intention` in its entry by `sources`, unless another client writes the entry at the same time. */
async function writeEntry(intention, sources, fields = {}, exists = true) {
  const name = intention.DestinationName;
  const target = path`config/service-intentions/${name}`;
  const empty = { Kind: "service-intentions", Name: name, Sources: [], ModifyIndex: 0 };
  const entry = (exists && (await request("GET", target, { params: { dc: await findPrimary(empty) } })).data) || empty;
  const others = entry.Sources.filter((source) => !isSameSource(source, toSourceName(intention)));
  const body = { ...entry, ...fields, Sources: [...others.map((source) => ({ ...source, LegacyMeta: undefined })), ...sources] };
  const params = { cas: entry.ModifyIndex };
  const { data } = await (body.Sources.length
    ? request("PUT", "config", { body, params })
    : request("DELETE", target, { params }));
  if (!data) throw new Error(`The intentions of ${name} changed in the meantime. Try again.`);
}

export const removeIntention = (intention) =>
  needsEntry(intention) ? writeEntry(intention, []) : send("DELETE", exactTarget(intention));

/**
 * Read the intention with the names of `base`, and apply `fields` to it.
 * @param {any} base Intention that the user edits, or only the names for a new one.
 * @returns {Promise<import("../../ui/static/forms/form.js").Change>}
 */
export async function prepareIntention(base, fields, isNew) {
  const siblings = listSiblings(await send("GET", "connect/intentions"), base);
  const stored = findIntention(siblings, base);
  const next = { ...(stored ?? base), ...fields };
  // Next to intentions with IDs, a new one gets an ID too. It then has its own metadata, and the others stay as they are.
  if (!stored && siblings.some((other) => other.ID) && listMeta(next.Meta).length && !next.Permissions && !needsEntry(next)) {
    return { stored, next, write: () => send("POST", "connect/intentions", { ...next, ID: undefined }) };
  }
  // An intention loses its ID when it gets HTTP rules.
  const sharesMeta = !stored?.ID || Boolean(next.Permissions);
  const sharedMeta = siblings.find((other) => !other.ID)?.Meta;
  if (sharesMeta && (isNew || !stored || stored.ID)) next.Meta = { ...sharedMeta, ...next.Meta };
  const changesSharedMeta = sharesMeta && listMeta(next.Meta).join("\n") !== listMeta(sharedMeta).join("\n");
  if (!changesSharedMeta && !needsEntry(next)) return { stored, next, write: () => send("PUT", exactTarget(next), next) };

  const { Action, Permissions, Description, Meta = {} } = next;
  const source = { ...toSourceName(next), Action, Permissions, Description };
  const others = siblings.filter((other) => other !== stored);
  const subject = `${count(others.length, "other intention")} for ${next.DestinationName}`;
  const remarks = [
    changesSharedMeta &&
      others.length &&
      `This also becomes the metadata of ${subject}${sharedMeta ? `, which is now: ${listMeta(sharedMeta).join(", ")}` : ""}.`,
    describeLostIds(siblings),
  ];
  const write = () => writeEntry(next, [source], { Meta }, siblings.length > 0);
  return { stored, next, write, remark: remarks.filter(Boolean).join(" ") };
}
