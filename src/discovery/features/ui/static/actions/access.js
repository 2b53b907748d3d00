/** @file Actions on tokens, policies and roles. */
import { path, send } from "../core/api.js";
import { cli, confirmAction, shell } from "./confirm.js";

export function deleteObject(kind, id, name) {
  confirmAction({
    title: `Delete this ${kind}?`,
    text: kind === "token" ? "All requests with this token will be denied." : "Tokens that use it lose its permissions.",
    items: [name],
    verb: `Delete ${kind}`,
    isDestructive: true,
    steps: () => [{ command: cli(`acl ${kind} delete`, shell`-id ${id}`), run: () => send("DELETE", path`acl/${kind}/${id}`) }],
  });
}
