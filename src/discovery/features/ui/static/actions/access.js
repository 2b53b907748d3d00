/** @file Actions on tokens, policies and roles. */
import { showText } from "../components/dialog.js";
import { path, send } from "../core/api.js";
import { cli, confirmAction, shell } from "./confirm.js";

const NAME = { name: "Name", label: "Name", required: true };
const DESCRIPTION = { name: "Description", label: "Description" };
const POLICIES = { name: "Policies", label: "Names of policies, separated by commas", hasLinks: true };
const ROLES = { name: "Roles", label: "Names of roles, separated by commas", hasLinks: true };
const FIELDS = {
  token: [DESCRIPTION, POLICIES, ROLES],
  policy: [NAME, DESCRIPTION, { name: "Rules", label: "Rules", isLong: true }],
  role: [NAME, DESCRIPTION, POLICIES],
};

export const linkNames = (links) => (links ?? []).map((link) => link.Name ?? link.ServiceName ?? link.NodeName).join(", ");
const parseLinks = (text) => (text.match(/[^\s,]+/g) ?? []).map((Name) => ({ Name }));

/** Open the form for the object with this ID, or for a new one. Fields that the form lacks remain unchanged. */
export async function editObject(kind, id) {
  const target = id ? path`acl/${kind}/${id}` : `acl/${kind}`;
  const old = id ? await send("GET", target) : {};
  let saved;
  async function save(values) {
    const changes = FIELDS[kind].map(({ name, hasLinks }) => [name, hasLinks ? parseLinks(values[name]) : values[name]]);
    saved = await send("PUT", target, { ...old, ...Object.fromEntries(changes) });
  }
  confirmAction({
    title: `${id ? "Edit" : "New"} ${kind}`,
    verb: "Save",
    fields: FIELDS[kind].map((field) => ({ ...field, value: field.hasLinks ? linkNames(old[field.name]) : old[field.name] })),
    steps: (values) => [{ run: () => save(values) }],
    onDone: () => kind === "token" && !id && showText("Secret of the new token", saved.SecretID),
  });
}

export function deleteObject(kind, id, name) {
  confirmAction({
    title: `Delete this ${kind}?`,
    text: kind === "token" ? "All requests with it are refused from now on." : "Tokens that use it lose its permissions.",
    items: [name],
    verb: `Delete ${kind}`,
    isDestructive: true,
    steps: () => [{ command: cli(`acl ${kind} delete`, shell`-id ${id}`), run: () => send("DELETE", path`acl/${kind}/${id}`) }],
  });
}
