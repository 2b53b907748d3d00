/** @file Buttons for actions, which respect the permissions of the user. */
import { number } from "../core/format.js";
import { classes, html, useRef, useStore } from "../core/html.js";
import { useKeys } from "../core/keyboard.js";
import { readOnlyReason, useMissingRule } from "../core/permissions.js";
import { attempt } from "./dialog.js";

/** @typedef {{label: string, run: () => any, shortcut?: string, kind?: string}} Action */

/** Button for an `Action`. `missing` is the rule that the token lacks for it. */
export function Button({ label, run, shortcut, kind, missing }) {
  const start = () => missing || attempt(run);
  useKeys({ [shortcut]: start });
  return html`
    <button class=${classes("button", kind)} aria-disabled=${Boolean(missing)} aria-keyshortcuts=${shortcut} onClick=${start}
      title=${missing ? `Needs ${missing}` : undefined}>
      ${label}${shortcut && html`<kbd aria-hidden="true">${shortcut.slice(0, 3)}</kbd>`}
    </button>`;
}

/**
 * Buttons for actions that write. They are disabled if the token lacks one of `needs`, and absent if it can write nothing.
 * @param {{actions: Action[], needs: object[]}} props
 */
export function Actions({ actions, needs }) {
  const missing = useMissingRule(needs);
  if (useStore(readOnlyReason)) return null;
  return html`
    <div class="actions">
      ${actions.map((action) => html`<${Button} key=${action.label} ...${action} missing=${missing} />`)}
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
