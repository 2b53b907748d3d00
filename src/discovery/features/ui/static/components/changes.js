/** @file List of the latest changes. */
import { useWatch } from "../core/api.js";
import { clockTime, listNames, unique } from "../core/format.js";
import { AGENT_CHECK, PROBLEMS, shortReason, stateWords } from "../core/health.js";
import { html } from "../core/html.js";
import { Loaded } from "./page.js";

const GROUP_MS = 10_000;
/** Keys that the agents use for permanent deregistrations. */
const MARKER_PREFIX = "_dismissed/";
const CATALOG_ACTIONS = { created: "registered", modified: "registered anew", deleted: "deregistered" };

function describeEvent(change) {
  const { Kind: kind, Action: action, Status: status, PreviousStatus: previous } = change;
  if (kind === "key") return action === "deleted" ? "deleted" : "written";
  if (kind !== "check") return CATALOG_ACTIONS[action];
  if (action === "deleted") return previous === "maintenance" ? "maintenance ended" : `check “${change.Name}” removed`;
  if (change.CheckID === AGENT_CHECK) return status === "passing" ? "is back" : "failed: does not answer its peers";
  return status === "passing" ? `passing, was ${previous}` : `${stateWords(status)}: ${shortReason(change)}`;
}

/** Remove what only accompanies a deregistration: its marker, and the removal of its checks. */
function omitSideEffects(changes) {
  const deletions = changes.filter((change) => change.Action === "deleted");
  const indexes = new Set(deletions.filter((change) => change.Kind !== "check").map((change) => change.Index));
  const checks = deletions.filter((change) => change.Kind === "check" && indexes.has(change.Index));
  return changes.filter((change) => !checks.includes(change) && !change.Key?.startsWith(MARKER_PREFIX));
}

/** Combine consecutive changes that differ only in their node. */
function groupChanges(changes) {
  const groups = [];
  for (const change of omitSideEffects(changes)) {
    const subject = change.Key ? `Key ${change.Key}` : change.ServiceName ? `${change.ServiceName} on` : "Node";
    const event = describeEvent(change);
    const last = groups.at(-1);
    const isSame =
      last?.subject === subject && last.event === event && Date.parse(last.Time) - Date.parse(change.Time) < GROUP_MS;
    if (isSame) last.nodes.unshift(change.Node);
    else groups.push({ ...change, subject, event, nodes: [change.Node] });
  }
  return groups;
}

function nameSubject(subject, nodes) {
  if (subject === "Node") return `${nodes.length > 1 ? "Nodes" : "Node"} ${listNames(nodes)}`;
  return `${subject} ${nodes.length > 2 ? `${nodes.length} nodes` : nodes.join(", ")}`;
}

const renderGroup = ({ Time, Status, Action, subject, nodes, event }) => html`
  <li>
    <time class="quiet">${Time && clockTime(Time)}</time>
    <div>
      <div class=${Action !== "deleted" && PROBLEMS.includes(Status) ? Status : ""}>
        ${nameSubject(subject, unique(nodes))}
      </div>
      <div class="quiet clamp">${event}</div>
    </div>
  </li>`;

/** `filter` has query parameters such as `service=web`. */
export function Changes({ filter = "" }) {
  const query = useWatch(`internal/ui/changes?limit=50&${filter}`, { isSecondary: true });
  const renderChanges = ({ Changes: changes, UnavailablePrefixes: missing }) => [
    missing && html`<p class="warning">Changes under ${listNames(missing)} are missing: a range does not reply.</p>`,
    changes?.length
      ? html`<ol class="changes">${groupChanges(changes).map(renderGroup)}</ol>`
      : html`<p class="quiet">There are no recent changes.</p>`,
  ];
  // The page already reports a lost connection.
  return html`<${Loaded} query=${query.error?.status === 0 ? { data: query.data } : query} isPart>${renderChanges}<//>`;
}
