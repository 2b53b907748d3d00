/** @file List of the keyboard shortcuts. */
import { CloseButton, Dialog } from "../components/dialog.js";
import { html } from "../core/html.js";
import { SECTIONS } from "../core/sections.js";

const KEYS = {
  "/ Ctrl+K": "Find a service, node, key or action",
  f: "Filter the list",
  "j k ↓ ↑": "Move down and up",
  "Home End": "Move to the first and last row",
  "Enter Esc": "Open, go back",
  "x a": "Select the row, select all rows",
  ".": "Move to the actions for the selection",
  "r m d Del": "Run checks, maintenance, drain, deregister or delete",
  o: "Show the full output of the check",
  "e n y": "Edit, create, copy",
  "Ctrl+Enter": "Review the edited value",
  g: `Then ${SECTIONS.filter(({ isHidden }) => !isHidden)
    .map(({ key, label }) => `${key} ${label}`)
    .join(", ")}`,
};

export default function Help() {
  const renderKey = ([keys, effect]) => html`<dt>${keys.split(" ").map((key) => html`<kbd>${key}</kbd>`)}</dt><dd>${effect}</dd>`;
  return html`
    <${Dialog} title="Keyboard" kind="help">
      <dl>${Object.entries(KEYS).map(renderKey)}</dl>
      <p class="quiet">You can disable the single-letter shortcuts in Settings.</p>
      <${CloseButton} />
    <//>`;
}
