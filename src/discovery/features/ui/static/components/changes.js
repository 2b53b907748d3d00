/** @file The latest changes: first those of health, then the others. The server folds each burst into one line. */
import { useWatch } from "../core/api.js";
import { clockTime, count, listNames, number, unique } from "../core/format.js";
import { AGENT_CHECK, PROBLEMS, shortReason, stateWords } from "../core/health.js";
import { html, useState } from "../core/html.js";
import { keyLink, link } from "../core/router.js";
import { Loaded } from "./page.js";

const MAX_LINES = 30;
/** Lines of health that are shown at first, so that the other changes remain in view. */
const FIRST_HEALTH_LINES = 8;
const CATALOG_ACTIONS = { created: "registered", modified: "registered anew", deleted: "deregistered" };

const serviceOf = (change) => change.SidecarOf ?? change.ServiceName;
const isProblem = (change) => PROBLEMS.includes(change.Status);
const describeProblem = (change) => `${stateWords(change.Status)}: ${shortReason(change)}`;

function describeEvent(change) {
  const { Kind: kind, Action: action, Status: status, PreviousStatus: previous } = change;
  if (kind === "key") return action === "deleted" ? "deleted" : "written";
  if (change.Override) return change.Override === "-reset" ? "override reset" : `override: ${change.Override}`;
  if (kind !== "check") return CATALOG_ACTIONS[action] + (status ? `, ${describeProblem(change)}` : "");
  if (action === "deleted") return previous === "maintenance" ? "maintenance ended" : `check “${change.Name}” removed`;
  if (change.CheckID === AGENT_CHECK) return status === "passing" ? "is back" : "failed: unreachable by its peers";
  return status === "passing" ? `passing, was ${previous}` : describeProblem(change);
}

/** Return subject, address and event of a single change. */
function describeChange(change) {
  const [service, event] = [serviceOf(change), describeEvent(change)];
  if (change.Key) return { subject: `Key ${change.Key}`, href: keyLink(change.Key), event };
  if (!service) return { subject: `Node ${change.Node}`, href: link("nodes", change.Node), event };
  const subject = `${service} on ${change.Node}`;
  return { subject, href: link("services", service), event: change.SidecarOf ? `sidecar ${event}` : event };
}

function nameBurst(change) {
  const { Count: total, Prefix: prefix, Services: services, IsPartial: isPartial, IsFlapping: isFlapping } = change.Burst;
  const [service, nodes] = [serviceOf(change), unique(change.Burst.Changes.map((each) => each.Node)).sort()];
  const amount = (noun) => `${isPartial ? "At least " : ""}${count(total, noun)}`;
  if (change.Key) return amount("key") + (prefix ? ` under ${prefix}` : "");
  if (services > 1) return `${amount("instance")} of ${number(services)} services`;
  if (!isFlapping && (total > 2 || total > nodes.length)) return service ? `${amount("instance")} of ${service}` : amount("node");
  return `${service ? `${service} on` : nodes.length > 1 ? "Nodes" : "Node"} ${listNames(nodes, 2)}`;
}

function describeBurst(change) {
  const { Count: total, Since: since, IsPartial: isPartial, IsFlapping: isFlapping, Changes: changes } = change.Burst;
  if (isFlapping) {
    const period = `${isPartial ? "at least " : ""}${count(total, "change")}${since ? ` since ${clockTime(since)}` : ""}`;
    return `flapping, last ${stateWords(change.Status ?? "passing")}: ${period}`;
  }
  const hasOneReason = changes.every((each) => shortReason(each) === shortReason(change));
  if (change.Kind === "check" && isProblem(change) && !hasOneReason) return `${stateWords(change.Status)}, for different reasons`;
  if (change.Kind === "key" || change.Kind === "check") return describeChange(change).event;
  const failing = changes.filter(isProblem).length;
  return CATALOG_ACTIONS[change.Action] + (failing ? `, ${failing < changes.length ? "some " : ""}not passing` : "");
}

const Time = ({ time }) => html`<time class="quiet">${time && clockTime(time)}</time>`;

function Change({ change }) {
  const { subject, href, event } = describeChange(change);
  const state = isProblem(change) ? change.Status : "";
  const isRemoved = change.Action === "deleted" && (change.Kind === "node" || change.Kind === "service");
  return html`
    <li>
      <${Time} time=${change.Time} />
      <div>
        ${isRemoved ? subject : html`<a class=${state} href=${href}>${subject}</a>`}
        <div class="quiet clamp">${event}</div>
      </div>
    </li>`;
}

/** Line of a burst. While it is open, its list stays as it is, so that rows do not move under the pointer. */
function Burst({ change }) {
  const [opened, setOpened] = useState(null);
  const state = change.Kind === "check" && isProblem(change) ? change.Status : change.Burst.IsFlapping ? "warning" : "";
  const isShortened = opened && opened.Count > opened.Changes.length;
  return html`
    <li>
      <${Time} time=${change.Time} />
      <button aria-expanded=${Boolean(opened)} onClick=${() => setOpened(opened ? null : change.Burst)}>
        <span class="subject ${state}">${nameBurst(change)}</span>${" "}
        <span class="quiet clamp">${describeBurst(change)}</span>
      </button>
      ${opened && html`<ol>${opened.Changes.map((each) => html`<${Change} change=${each} />`)}</ol>`}
      ${isShortened && html`<p class="quiet">These are the last ${opened.Changes.length} changes.</p>`}
    </li>`;
}

/** Return the lines with keys that stay the same while a burst grows, so that it stays open. */
function renderLines(changes) {
  const occurrences = new Map();
  function renderLine(change) {
    const { Kind: kind, Burst: burst } = change;
    if (!burst) return html`<${Change} change=${change} />`;
    const topic = kind === "check" ? [serviceOf(change), burst.IsFlapping ?? change.Status] : [change.Action === "deleted"];
    const name = JSON.stringify([kind, burst.Prefix, ...topic]);
    occurrences.set(name, (occurrences.get(name) ?? 0) + 1);
    return html`<${Burst} key=${name + occurrences.get(name)} change=${change} />`;
  }
  // Occurrences are counted from the oldest, because new lines appear at the top.
  return html`<ol class="changes">${changes.toReversed().map(renderLine).reverse()}</ol>`;
}

function Restore({ restore: { Time: time, IsPartial: isPartial } }) {
  return html`
    <ol class="changes">
      <li>
        <${Time} time=${time} />
        <div>
          <b>${isPartial ? "Part of a snapshot" : "Snapshot"} restored</b>
          <div class="quiet">Neither what it replaced nor earlier changes are listed.</div>
        </div>
      </li>
    </ol>`;
}

function Sections({ changes }) {
  const [showsAll, setShowsAll] = useState(false);
  const { health = [], others = [] } = Object.groupBy(changes, (change) => (change.Kind === "check" ? "health" : "others"));
  if (!health.length) return others.length ? renderLines(others) : html`<p class="quiet">No recent change to show.</p>`;
  const shown = health.filter((change, position) => showsAll || position < FIRST_HEALTH_LINES || isProblem(change));
  const more = html`<button class="link" onClick=${() => setShowsAll(true)}>Show ${health.length - shown.length} more</button>`;
  return html`
    <h3 class="changes-title">Health</h3>
    ${renderLines(shown)}${shown.length < health.length && more}
    ${others.length > 0 && html`<h3 class="changes-title">Other changes</h3>${renderLines(others)}`}`;
}

/** `filter` has query parameters such as `service=web`. */
export function Changes({ filter = "" }) {
  const query = useWatch(`internal/ui/changes?fold&limit=${MAX_LINES}&${filter}`, { isSecondary: true });
  const renderChanges = ({ Changes: changes, UnavailablePrefixes: missing, Restore: restore }) => [
    missing && html`<p class="warning">Changes under ${listNames(missing)} are missing because a range is not responding.</p>`,
    restore && html`<${Restore} restore=${restore} />`,
    html`<${Sections} changes=${changes ?? []} />`,
  ];
  // The page already reports a lost connection.
  return html`<${Loaded} query=${query.error?.status === 0 ? { ...query, error: undefined } : query} isPart>${renderChanges}<//>`;
}
