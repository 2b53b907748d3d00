/** @file Buttons for actions, and the permissions that they need. These only explain; the servers decide each request. */
import { send, useLoad } from "../core/api.js";
import { number } from "../core/format.js";
import { agent, classes, html, useLayoutEffect, useRef, useStore } from "../core/html.js";
import { useKeys } from "../core/router.js";
import { permissions, reportAccessLoss } from "../core/session.js";
import { attempt } from "./dialog.js";

const MAX_AUTHORIZATIONS = 64;

/** Return the reason why the user can write nothing, or an empty text. */
export function useReadOnlyReason() {
  const { CanWrite = true } = useStore(permissions);
  if (!agent.canWrite) return "Your address is not in allow_write_http_from.";
  return CanWrite ? "" : "The token has no write permission.";
}

/** Return a rule such as `service:write payments`. */
export const rule = (resource, name = "", access = "write") => ({ Resource: resource, Segment: name, Access: access });

async function findMissingRule(rules) {
  for (let start = 0; start < rules.length; start += MAX_AUTHORIZATIONS) {
    const results = await send("POST", "internal/acl/authorize", rules.slice(start, start + MAX_AUTHORIZATIONS));
    const denied = results.find((result) => !result.Allow);
    if (denied) return `${denied.Resource}:${denied.Access} ${denied.Segment ?? ""}`.trim();
  }
  return "";
}

/** Return the first rule that the token is missing, as text. Empty: none, or unknown. Undefined: the check is running. */
export function useMissingRule(rules) {
  const key = agent.hasAcls && agent.canWrite && rules.length ? JSON.stringify(rules) : "";
  const { data, error } = useLoad(key, () => findMissingRule(rules));
  // What the rule has opened, such as an editor, must close when it is lost.
  const allowed = useRef("");
  useLayoutEffect(() => {
    if (data && allowed.current === key) reportAccessLoss();
    if (data === "") allowed.current = key;
  }, [key, data]);
  return key && !error ? data : "";
}

/** @typedef {{label: string, run: () => any, shortcut?: string, kind?: string, isBusy?: boolean}} Action */

/** Button for an `Action`. `missing` is the rule that the token does not have for it. */
export function Button({ label, run, shortcut, kind, missing, isBusy }) {
  const start = () => missing || isBusy || attempt(run);
  useKeys({ [shortcut]: start });
  return html`
    <button class=${classes("button", kind)} aria-disabled=${Boolean(missing || isBusy)} aria-keyshortcuts=${shortcut}
      onClick=${start} title=${missing ? `Needs ${missing}` : undefined}>
      ${label}${shortcut && html`<kbd aria-hidden="true">${shortcut.slice(0, 3)}</kbd>`}
    </button>`;
}

/**
 * Buttons for actions that write. They are disabled if the token is missing one of `needs`, and absent if the address of the
 * browser may not write. If the names are not known yet, `resource` is what the actions write.
 * @param {{actions: Action[], needs?: object[], resource?: string}} props
 */
export function Actions({ actions, needs = [], resource }) {
  const isReadOnly = useReadOnlyReason();
  const missing = useMissingRule(needs) || (isReadOnly && resource && `${resource}:write`);
  if (!agent.canWrite) return null;
  return html`
    <div class="actions">
      ${actions.map((action, position) => html`<${Button} key=${action.shortcut ?? position} ...${action} missing=${missing} />`)}
      ${missing && html`<span>Needs <code>${missing}</code></span>`}
    </div>`;
}

/** Bar with the actions for the selected rows. */
export function SelectionBar({ selection, children }) {
  const bar = useRef(null);
  const total = selection.items.length;
  useKeys({ ".": total && (() => bar.current.querySelector("button").focus()) });
  if (!total) return null;
  return html`
    <div ref=${bar} class="selection" role="group" aria-label="Selection">
      <b>${number(total)} selected</b>
      ${children}
      <${Button} label="Clear" shortcut="Escape" kind="end" run=${selection.clear} />
    </div>`;
}
