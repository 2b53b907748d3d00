/** @file Display of a key's name and of its lines. */
import { number } from "../core/format.js";
import { html, useState } from "../core/html.js";
import { keyLink } from "../core/router.js";
import { parentFolder } from "./requests.js";

const PAGE_LINES = 1000;

export function KeyHeader({ name, children }) {
  const folder = parentFolder(name);
  return html`
    <header>
      <h1>${folder && html`<a class="quiet" href=${keyLink(folder)}>${folder}</a>`}${name.slice(folder.length) || "Keys"}</h1>
      <div class="actions">${children}</div>
    </header>`;
}

function renderText(text, changed) {
  if (changed) return html`${text.slice(0, changed[0])}<mark>${text.slice(...changed)}</mark>${text.slice(changed[1])}`;
  const property = /^\s*"[^"]*"(?=:)/.exec(text)?.[0] ?? "";
  return html`${property && html`<span class="property">${property}</span>`}${text.slice(property.length)}`;
}

const renderLine = ({ label, kind, text, changed, remark }) => html`
  <div class=${kind} data-label=${label}><span>${renderText(text, changed)}${remark && html`<kbd>${remark}</kbd>`}</span></div>`;

export function Lines({ lines }) {
  const [limit, setLimit] = useState(PAGE_LINES);
  const more = html`
    <button class="link" onClick=${() => setLimit(limit * 2)}>Show more of the ${number(lines.length)} lines</button>`;
  return html`<div class="lines" tabindex="0">${lines.slice(0, limit).map(renderLine)}${lines.length > limit && more}</div>`;
}
