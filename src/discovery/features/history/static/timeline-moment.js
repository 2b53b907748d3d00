/** @file Panel that shows a service's or instance's checks at the time selected in the timeline. */
import { Code } from "../../ui/static/components/dialog.js";
import { Loaded, Shape } from "../../ui/static/components/page.js";
import { read, useLoad } from "../../ui/static/core/api.js";
import { count, number } from "../../ui/static/core/format.js";
import { compareStates, STATES, stateWords } from "../../ui/static/core/health.js";
import { html, useState } from "../../ui/static/core/html.js";
import { checkState, evaluateChecks } from "../../ui/static/core/instances.js";
import { link, route, useKeys, withParams } from "../../ui/static/core/router.js";
import { describeGap } from "./gaps.js";
import { findChange } from "./timeline-chart.js";
import { encodeTime, findAt, ownerKey, parseTime } from "./timeline-segments.js";
import { readSidecarRows } from "./timeline-sidecars.js";
import { formatTime, pastPredicate } from "./timeline-text.js";

const PAGE_SIZE = 20;
const MAX_NAMES = 6;
/** Debounce delay before fetching the checks, because holding down an arrow key changes the selection rapidly. */
const SETTLE_MS = 120;

/** Return the latest row of each check that existed at the selected time. */
async function readChecks(target, signal) {
  await new Promise((resolve) => setTimeout(resolve, SETTLE_MS));
  const latest = new Map();
  let page = { More: true, Cursor: "" };
  while (page.More) {
    page = await read(`${target}&cursor=${encodeURIComponent(page.Cursor)}`, signal);
    for (const row of page.Rows) {
      const key = ownerKey(row.Node, row.CheckID);
      if (!latest.has(key)) latest.set(key, { ...row, state: checkState(row) });
    }
  }
  return [...latest.values()].filter((row) => row.Action !== "deleted").reverse();
}

function describeInstances(instances, checks) {
  const byOwner = Map.groupBy(checks, (check) => ownerKey(check.Node, check.ServiceID));
  const listChecks = ({ key, node }) => [key, ownerKey(node)].flatMap((owner) => byOwner.get(owner) ?? []);
  const byState = Map.groupBy(instances, (instance) => evaluateChecks(listChecks(instance)).state);
  const states = STATES.filter((state) => byState.has(state));
  if (instances.length === 1) return `${instances[0].id} ${pastPredicate(states[0], "was")}.`;
  const shares = states.map((state) => `${number(byState.get(state).length)} ${stateWords(state)}`);
  return `${count(instances.length, "instance")}: ${shares.join(", ")}.`;
}

function renderOwner({ Node, ServiceName, ServiceID, OfSidecar }) {
  if (!ServiceID) return html`<a class="link" href=${link("nodes", Node)}>node ${Node}</a>`;
  const moment = Object.fromEntries(["period", "until", "at"].map((name) => [name, route.value.params.get(name)]));
  const address = withParams(moment, link("services", ServiceName, "instances", Node, ServiceID, "health-checks"));
  return html`<a class="link" href=${address} title="On ${Node}">${OfSidecar && "sidecar of "}${ServiceID}</a>`;
}

/** Group of checks with the same state and output. With `isInstance`, they all belong to one instance and are labeled by ID. */
function CheckGroup({ checks, isInstance }) {
  const [limit, setLimit] = useState(MAX_NAMES);
  const [{ state, Output, Time, Action, Status, OldStatus }] = checks;
  const renderId = (check) =>
    html`<span>${check.CheckID}${!check.ServiceID && " of the node"}${check.OfSidecar && " of the sidecar"}</span>`;
  const since = Action === "found" ? "at least since" : checks.length > 1 ? "the first since" : "since";
  const time = formatTime(parseTime(Time), true);
  // The history has only samples of the output, so name the time of this one.
  const age = Status === OldStatus ? `output as of ${time}` : `${since} ${time}${Output && ", output as of then"}`;
  const byOwner = Map.groupBy(checks, (check) => `${ownerKey(check.Node, check.ServiceID)} ${check.OfSidecar}`);
  const named = isInstance ? checks : [...byOwner.values()].map(([first]) => first);
  const more = named.length - limit;
  return html`
    <article>
      <div class="timeline-names">
        <${Shape} state=${state} /><b class=${state === "passing" ? "quiet" : state}>${state}</b>
        ${named.slice(0, limit).map(isInstance ? renderId : renderOwner)}
        ${more > 0 && html`<button class="link" onClick=${() => setLimit(Infinity)}>and ${number(more)} more</button>`}
        <span class="quiet">${age}</span>
      </div>
      ${Output && html`<${Code} text=${Output} />`}
    </article>`;
}

function CheckGroups({ checks, isInstance }) {
  const [limit, setLimit] = useState(PAGE_SIZE);
  const groups = [...Map.groupBy(checks.toSorted(compareStates), ({ state, Output }) => `${state} ${Output}`)];
  return html`
    <div class="scroll" tabindex="0">
      ${!checks.length && html`<p class="quiet">There were no checks.</p>`}
      ${groups.slice(0, limit).map(([key, group]) => html`<${CheckGroup} key=${key} checks=${group} isInstance=${isInstance} />`)}
      ${groups.length > limit && html`<button class="link" onClick=${() => setLimit(limit + PAGE_SIZE)}>Show more</button>`}
    </div>`;
}

/** Panel for the selected time `at`. `filter` holds the query parameters that select the service or instance. */
export function Moment({ timeline, filter, sidecars, at, onSelect }) {
  const { state } = findAt(timeline.segments, at);
  const instances = timeline.instances.filter(({ segments }) => findAt(segments, at).state !== "absent");
  const isKnown = state !== "gap" && state !== "absent";
  const time = encodeTime(at);
  // Use the service name exactly as it was registered, because the lookup of node checks is case-sensitive.
  const params = { ...filter, service: instances[0]?.name, since: time, until: time, agent: timeline.recorder, limit: 2000 };
  const target = isKnown && `history/checks?${new URLSearchParams(params)}&with-start&node-checks`;
  async function load(signal) {
    const { "service-id": _, ...scope } = params;
    const readSidecar = (service) =>
      readChecks(`history/checks?${new URLSearchParams({ ...scope, service })}&with-start`, signal);
    return (await Promise.all([readChecks(target, signal), readSidecarRows(sidecars, instances, readSidecar)])).flat();
  }
  const query = useLoad(target, load);
  useKeys({ Escape: () => onSelect() });

  function describe() {
    if (state === "gap") return `Not recorded. ${describeGap(findAt(timeline.gaps, at).reason)}`;
    if (state === "absent") return filter.node ? "The instance was not registered." : "No instance was registered.";
    return query.data && describeInstances(instances, query.data);
  }
  function renderStep(label, direction) {
    const change = findChange(timeline, at, direction);
    return html`<button class="link" aria-disabled=${!change} onClick=${() => change && onSelect(change)}>${label}</button>`;
  }
  const renderChecks = (checks) => html`<${CheckGroups} key=${at} checks=${checks} isInstance=${Boolean(filter.node)} />`;
  return html`
    <div class="timeline-moment">
      <div class="timeline-header">
        <p aria-live="polite"><b>${formatTime(at, true)}</b> ${describe()}</p>
        ${renderStep("Previous change", -1)}${renderStep("Next change", 1)}
        <button class="link" onClick=${() => onSelect()}>Back to now</button>
      </div>
      ${isKnown && html`<${Loaded} query=${query} isPart>${renderChecks}<//>`}
    </div>`;
}
