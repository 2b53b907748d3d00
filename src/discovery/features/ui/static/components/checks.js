/** @file Checks with their full output. */
import { path, usePoll } from "../core/api.js";
import { checkOutput, compareStates, hasDelayedOutput } from "../core/health.js";
import { agent, html, useMemo, useState } from "../core/html.js";
import { checkState, equalsFilter } from "../core/instances.js";
import { route } from "../core/router.js";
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
    ${hasDelayedOutput(check) && html`<p class="quiet">${check.Node} reports new output only every few minutes.</p>`}
  </article>`;

/** Return the checks of one node. If its agent serves this page, they have their current output. */
function useLiveOutput(checks) {
  const isLocal = route.value.datacenter === agent.datacenter && checks[0]?.Node === agent.node;
  const services = new Set(checks.filter(hasDelayedOutput).map((check) => check.ServiceID));
  const filter = services.size === 1 ? path`?filter=${equalsFilter("ServiceID", [...services][0])}` : "";
  const { data, error } = usePoll(isLocal && services.size ? `agent/checks${filter}` : "");
  function update(check) {
    const live = !error && data?.[check.CheckID];
    return live?.Status === check.Status ? { ...check, Output: live.Output, isLive: true } : check;
  }
  return useMemo(() => checks.map(update), [checks, data, error]);
}

export function CheckList({ checks: reported }) {
  const checks = useLiveOutput(reported);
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
