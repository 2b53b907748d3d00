/** @file Instances, grouped by state. Equal outputs are shown once. */
import { capitalize, count, number } from "../core/format.js";
import { checkOutput, hasDelayedOutput, INSTANCE_STATES } from "../core/health.js";
import { html, useMemo } from "../core/html.js";
import { link } from "../core/router.js";
import { CopyButton } from "./dialog.js";
import { List } from "./list.js";
import { Age, Empty, Shape } from "./page.js";

const HEADINGS = { address: "Address", checks: "Checks", version: "Version", age: "Since" };
const PIXELS_PER_LETTER = 9;

/** Return the rows for one state: a heading, and the instances with each output followed by that output. */
function listGroup(instances, state) {
  const members = instances.filter((instance) => instance.state === state);
  if (!members.length) return [];
  const byOutput = Map.groupBy(members, ({ problem }) => (problem ? checkOutput(problem) : ""));
  const hasOneReason = members.length > 1 && byOutput.size === 1 && !byOutput.has("");
  const rows = [...byOutput].flatMap(([text, group]) =>
    text ? [...group, { key: `output ${group[0].key}`, caption: "output", text }] : group,
  );
  const delay = members.some(({ problem }) => problem && hasDelayedOutput(problem)) ? ". The output may be minutes old." : "";
  const text = number(members.length) + (hasOneReason ? ", all for the same reason" : "") + delay;
  return [{ key: state, caption: "group", text }, ...rows];
}

function describePassingChecks({ checks, problem, sidecars }) {
  const passing = checks.filter((check) => check.Status === "passing").length;
  const withSidecar = sidecars.length ? ", with sidecar" : "";
  if (!problem) return (passing ? count(passing, "check passes", "checks pass") : "No checks") + withSidecar;
  return passing ? count(passing, "other check passes", "other checks pass") : "";
}

function renderChecks(row) {
  const marks = [row.role === "holder" && "Holder", row.override && "Override"].filter(Boolean).join(", ");
  return html`
    ${marks && html`<b title=${row.override}>${marks}</b>`}
    ${row.problem && html`<b class=${row.state}>${row.problem.Name}</b>`}${describePassingChecks(row)}`;
}

function renderRow(row, isOnNode) {
  if (row.caption === "group") return html`<h2>${capitalize(row.key)}</h2><span class="quiet cut">${row.text}</span>`;
  if (row.caption) return html`<pre class="clamp">${row.text.slice(0, 1000)}</pre><${CopyButton} text=${row.text} />`;
  const { id, name, node, state, problem } = row;
  const tab = problem?.OfSidecar ? "proxy" : "health-checks";
  return html`
    <${Shape} state=${state} />
    <a class="name cut" href=${link("services", name, "instances", node, id, tab)} title=${id}>${id}</a>
    <a class="owner cut quiet" href=${isOnNode ? link("services", name) : link("nodes", node)}>${isOnNode ? name : node}</a>
    <span class="address cut">${row.address}</span>
    <span class="checks cut quiet">${renderChecks(row)}</span>
    <span class="version cut quiet">${row.service.Meta?.version}</span>
    ${problem && html`<${Age} since=${problem.StatusChangedAt} />`}`;
}

/** `isOnNode`: the instances share a node, so the rows name their service instead. */
export function InstanceList({ instances, isOnNode, ...props }) {
  const items = useMemo(() => INSTANCE_STATES.flatMap((state) => listGroup(instances, state)), [instances]);
  // Each row is a grid of its own, so the browser cannot fit the column to the longest ID.
  const letters = instances.reduce((longest, { id }) => Math.max(longest, id.length), 0);
  return html`
    <${List} items=${items} label="Instances" kind="instance" renderRow=${(row) => renderRow(row, isOnNode)} ...${props}
      style=${{ "--id-width": `${letters * PIXELS_PER_LETTER}px` }}
      headings=${{ select: "", shape: "", name: "Instance", owner: isOnNode ? "Service" : "Node", ...HEADINGS }}>
      <${Empty} text="There are no instances to show." needs="service:read and node:read" />
    <//>`;
}
