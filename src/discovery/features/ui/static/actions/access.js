/** @file Actions on tokens, policies and roles. */
import { path, send } from "../core/api.js";
import { count } from "../core/format.js";
import { cli, confirmAction, requireUnchanged, shell } from "./confirm.js";

/** Return the names of the tokens and roles that link to a policy or role. */
async function listUsers(kind, id) {
  const list = async (plural, noun) =>
    ((await send("GET", path`acl/${plural}?${kind}=${id}`)) ?? []).map(
      (user) => `${noun} ${user.Name || user.Description || user.AccessorID}`,
    );
  if (kind === "token") return [];
  return [...(kind === "policy" ? await list("roles", "Role") : []), ...(await list("tokens", "Token"))].sort();
}

function describeEffect(kind, users) {
  if (kind === "token") return "All requests with this token will be denied.";
  const holders = kind === "policy" ? ["token or role", "tokens and roles"] : ["token", "tokens"];
  if (!users.length) return `No ${holders[0]} of this datacenter uses it.`;
  return `${count(users.length, `${holders[0]} loses`, `${holders[1]} lose`)} its permissions:`;
}

export async function deleteObject(kind, object, name) {
  const id = object.AccessorID ?? object.ID;
  const users = await listUsers(kind, id);
  // A deletion has no check-and-set.
  async function check() {
    const objects = await send("GET", kind === "policy" ? "acl/policies" : `acl/${kind}s`);
    const stored = objects.find((each) => (each.AccessorID ?? each.ID) === id);
    requireUnchanged(!stored || stored.ModifyIndex === object.ModifyIndex, `this ${kind} has`);
    requireUnchanged(
      (await listUsers(kind, id)).every((user) => users.includes(user)),
      "its users have",
    );
  }
  const run = () => send("DELETE", path`acl/${kind}/${id}`).catch((error) => error.status === 404 || Promise.reject(error));
  confirmAction({
    title: `Delete the ${kind} ${name}?`,
    text: describeEffect(kind, users),
    items: users,
    verb: `Delete ${kind}`,
    isDestructive: true,
    check,
    steps: () => [{ command: cli(`acl ${kind} delete`, shell`-id ${id}`), run }],
  });
}
