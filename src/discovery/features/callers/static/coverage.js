/** @file Period of an answer, and what it lacks. `cli/callers.py` has the same for the commands. */
import { Shape } from "../../ui/static/components/page.js";
import { duration, listNames, unique } from "../../ui/static/core/format.js";
import { html } from "../../ui/static/core/html.js";
import { route } from "../../ui/static/core/router.js";

const MAX_NAMES = 10;
const REASONS = {
  down: "agent is down",
  off: "feature is off",
  consul: "runs Consul",
  dropped: "dropped entries",
  silent: "does not report",
  gap: "did not count for a time",
  datacenter: "does not answer, or has the feature off",
  peers: "their lookups are not visible here",
};

export const inDatacenter = (datacenter) => (datacenter && datacenter !== route.value.datacenter ? ` in ${datacenter}` : "");

function nameLack({ Reason, Node, Datacenter }) {
  if (Reason === "datacenter") return `datacenter ${Datacenter}`;
  return Reason === "peers" ? "cluster peers" : (Node || "hidden nodes") + inDatacenter(Datacenter);
}

export function Coverage({ answer: { From, To, Lacking, Hidden, Truncated } }) {
  const describeLacks = ([reason, lacks]) =>
    `It lacks ${listNames(unique(lacks.map(nameLack)), MAX_NAMES)} (${REASONS[reason] ?? reason}).`;
  const warnings = [
    ...[...Map.groupBy(Lacking, (lack) => lack.Reason)].map(describeLacks),
    Hidden && "It lacks the services and nodes that the token may not read.",
    Truncated && "It has only the latest lookups, because there are too many.",
  ].filter(Boolean);
  const length = duration(Date.parse(To) - Date.parse(From));
  const start = new Date(From).toLocaleString("en-GB", { dateStyle: "medium", timeStyle: "short" });
  return html`
    <div class="coverage scroll" tabindex="0">
      <p>The list covers ${length}, since ${start}.${!warnings.length && " It lacks no agent."}</p>
      ${warnings.map((text) => html`<p class="warning"><${Shape} state="warning" /> ${text}</p>`)}
      <p class="quiet">
        Behind a forwarding resolver, the caller is that resolver's machine. A client that keeps an address never asks again.
      </p>
    </div>`;
}
