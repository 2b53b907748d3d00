/** @file Checks with their full output. */
import { checkOutput, compareStates } from "../core/health.js";
import { html, useMemo, useState } from "../core/html.js";
import { checkState } from "../core/instances.js";
import { Code } from "./dialog.js";
import { useSteadyOrder } from "./list.js";
import { Age, Empty, Shape } from "./page.js";

const PAGE_SIZE = 100;

const renderCheck = (check) => html`
  <article class="check" key=${check.CheckID}>
    <header>
      <${Shape} state=${check.state} />
      <h2>${check.Name}</h2>
      <span class=${check.state === "passing" ? "quiet" : check.state}>${check.state}</span>
      <span class="quiet">${check.Type} check of ${check.ServiceID || "the node"}</span>
      <${Age} since=${check.StatusChangedAt} />
    </header>
    ${check.Output && check.Notes && html`<p>${check.Notes}</p>`}
    ${checkOutput(check) && html`<${Code} text=${checkOutput(check)} />`}
  </article>`;

export function CheckList({ checks }) {
  const [limit, setLimit] = useState(PAGE_SIZE);
  const sorted = useMemo(
    () => checks.map((check) => ({ ...check, key: check.CheckID, state: checkState(check) })).sort(compareStates),
    [checks],
  );
  const shown = useSteadyOrder(sorted).filter((check) => !check.isRemoved);
  if (!checks.length) return html`<${Empty} text="There are no checks." />`;
  return html`
      ${shown.slice(0, limit).map(renderCheck)}
      ${shown.length > limit && html`<button class="link" onClick=${() => setLimit(limit + PAGE_SIZE)}>Show more</button>`}
  `;
}

export const Checks = ({ checks }) => html`<div class="scroll" tabindex="0"><${CheckList} checks=${checks} /></div>`;
