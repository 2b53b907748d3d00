/** @file Period of a result, and its missing data. `api_client/callers.py` has the same for the commands. */
import { Shape } from "../../ui/static/components/page.js";
import { duration } from "../../ui/static/core/format.js";
import { html } from "../../ui/static/core/html.js";
import { route } from "../../ui/static/core/router.js";

const MAX_LISTED = 10;
const REASONS = {
  down: "agent is down",
  off: "feature is disabled",
  consul: "runs Consul",
  dropped: "dropped entries",
  silent: "does not report",
  gap: "gap in recording",
  datacenter: "does not respond, or has the feature disabled",
  peers: "their lookups are not visible here",
};

export const inDatacenter = (datacenter) => (datacenter && datacenter !== route.value.datacenter ? ` in ${datacenter}` : "");

function nameLack({ Reason, Node, Datacenter }) {
  if (Reason === "datacenter") return `datacenter ${Datacenter}`;
  return Reason === "peers" ? "cluster peers" : (Node || "hidden nodes") + inDatacenter(Datacenter);
}

const formatTime = (time) => new Date(time).toLocaleString("en-GB", { dateStyle: "medium", timeStyle: "short" });
const formatPeriod = (from, to) => `${duration(Date.parse(to) - Date.parse(from))}, starting ${formatTime(from)}`;

function describeLack(lack) {
  // One item stands for all gaps or drops of an agent, which may have data between them.
  const start = ["gap", "dropped"].includes(lack.Reason) ? "Missing data" : "No data";
  return `${start} from ${nameLack(lack)} for ${formatPeriod(lack.From, lack.To)} (${REASONS[lack.Reason] ?? lack.Reason}).`;
}

export function Coverage({ answer: { From, To, Lacking, Hidden, Truncated } }) {
  const latest = Lacking.toSorted((a, b) => b.To.localeCompare(a.To)).slice(0, MAX_LISTED);
  const hasOnlyGaps = latest.length > 0 && Lacking.every((lack) => lack.Reason === "gap") && !Hidden && !Truncated;
  const warnings = [
    ...latest.map(describeLack),
    Lacking.length > MAX_LISTED && `Data from ${Lacking.length - MAX_LISTED} more sources is missing.`,
    Hidden && "Services and nodes that your token cannot read are omitted.",
    Truncated && "Only the latest lookups are shown, because there are too many.",
  ].filter(Boolean);
  return html`
    <div class="coverage scroll" tabindex="0">
      <p>The list covers ${formatPeriod(From, To)}.${!warnings.length && " All agents have reported."}</p>
      ${hasOnlyGaps && html`<p>It is complete since ${formatTime(latest[0].To)}.</p>`}
      ${warnings.map((text) => html`<p class="warning"><${Shape} state="warning" /> ${text}</p>`)}
      <p class="quiet">
        Behind a forwarding resolver, the caller is that resolver's machine.
        A client that caches an address makes no further lookups.
      </p>
    </div>`;
}
