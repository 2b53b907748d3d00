/** @file Which servers are saturated, and by which clients and endpoints. */
import { listNames } from "../core/format.js";
import { html } from "../core/html.js";
import { Fact, Statement } from "./fact.js";

/** The limit of the alert `DiscoveryAgentSaturated`. */
const SATURATED = 0.8;
const percent = (share) => `${Math.round(share * 100)}%`;

function describeClient({ Address, Endpoint }, members) {
  if (!Address) return Endpoint ? "A local client" : "The server itself";
  const names = members.filter(({ Addr }) => Addr === Address).map(({ Name }) => Name);
  return names.length === 1 ? `${names[0]} (${Address})` : Address;
}

function renderServer({ Name, Load: { Saturation, Clients } }, members) {
  const renderClient = (client) => html`
    <p>
      ${describeClient(client, members)} used ${percent(client.Share)} of the time of ${Name}
      ${client.Endpoint && html` for <code>${client.Endpoint}</code>`}
    </p>`;
  return html`
    <${Statement} state="warning">${Name} is saturated: work waited during ${percent(Saturation)} of the last 10 s.<//>
    ${Clients.map(renderClient)}
    ${Clients.length === 0 && html`<p class="quiet">No single client used much of its time.</p>`}`;
}

export function Load({ reports, members }) {
  const known = reports.filter((report) => report.Load);
  if (known.length === 0) return null;
  const saturated = known.filter((report) => report.Load.Saturation > SATURATED);
  const others = known.filter((report) => !saturated.includes(report)).map(({ Name }) => Name);
  return html`
    <${Fact} title="Load">
      ${saturated.map((report) => renderServer(report, members))}
      ${others.length > 0 && html`<${Statement}>${listNames(others)} ${others.length === 1 ? "is" : "are"} not saturated.<//>`}
    <//>`;
}
