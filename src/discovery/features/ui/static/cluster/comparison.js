/** @file Whether the servers had the same state when the leader last compared them. */
import { atTime, listNames } from "../core/format.js";
import { html } from "../core/html.js";
import { Fact, Statement } from "./fact.js";

export function Comparison({ reports }) {
  const comparison = reports.find((report) => report.Comparison)?.Comparison;
  if (!comparison) return null;
  const listWith = (status) => comparison.Servers.filter(({ Status }) => Status === status).map(({ Node }) => Node);
  const [agreeing, differing, unknown] = ["agrees", "differs", "unknown"].map(listWith);
  const time = atTime(comparison.Time);
  const advice = comparison.HasMajority
    ? html`A repair drops what only that server has: <code>discovery operator state repair ${differing[0]}</code>`
    : html`No majority has the same state. For details, run <code>discovery operator state compare</code>`;
  const difference = `The state of ${listNames(differing)} differed from that of other servers${time}.`;
  return html`
    <${Fact} title="State">
      ${differing.length > 0 && html`<${Statement} state="critical">${difference} ${advice}<//>`}
      ${agreeing.length > 1 && html`<${Statement}>${listNames(agreeing)} had the same state${time}.<//>`}
      ${unknown.length > 0 && html`<p class="quiet">The state of ${listNames(unknown)} was not compared.</p>`}
    <//>`;
}
