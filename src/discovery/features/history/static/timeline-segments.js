/** @file Health over time, from the history's periods and gaps. Times are microseconds, because changes can be that close. */
import { PROBLEMS } from "../../ui/static/core/health.js";

export const SECOND = 1_000_000;

/**
 * Part of a timeline. `state` is that of a check, `starting` before the first result, `absent` without an instance, or `gap`.
 * @typedef {object} Segment
 * @property {number} start
 * @property {number} end
 * @property {string} state
 * @property {boolean} [isCombined] Only combined periods have the state, so it has not lasted all the time.
 * @property {number} [affected] Instances that are known to have had the state at the same time.
 * @property {number} [possible] The same with all combined periods, whose parts may or may not overlap.
 * @property {number} [total] Instances that are registered.
 */

/** Return the time of a text in RFC 3339 with the zone `Z`, or NaN. */
export function parseTime(text) {
  const [, whole, fraction = ""] = /^(.*?)(?:\.(\d+))?Z$/.exec(text ?? "") ?? [];
  return Date.parse(`${whole}Z`) * 1000 + Number(fraction.padEnd(6, "0").slice(0, 6));
}

export function encodeTime(time) {
  const fraction = time % SECOND ? `.${String(time % SECOND).padStart(6, "0")}` : "";
  return `${new Date(Math.floor(time / SECOND) * 1000).toISOString().slice(0, 19)}${fraction}Z`;
}

/** Return what identifies the instance of a row, or its node if it has none. Names are compared in lower case. */
export const ownerKey = (node, id = "") => JSON.stringify([node, id]).toLowerCase();

export const isProblem = ({ state }) => PROBLEMS.includes(state);

export const findAt = (spans, time) => spans.find(({ start, end }) => start <= time && time < end);

/** Divide the time at the ends of all spans. `evaluate` gets a function that counts the open spans of a state. */
function sweep(spans, { from, to }, evaluate) {
  const clip = (time) => Math.min(to, Math.max(from, time));
  const steps = spans.flatMap(({ start, end, state }) => [
    { time: clip(start), state, change: 1 },
    { time: clip(end), state, change: -1 },
  ]);
  steps.sort((a, b) => a.time - b.time).push({ time: to, state: "", change: 0 });
  const open = new Map();
  const segments = [];
  let start = from;
  for (const { time, state, change } of steps) {
    if (time > start) segments.push({ start, end: time, ...evaluate((name) => open.get(name) ?? 0) });
    open.set(state, (open.get(state) ?? 0) + change);
    start = time;
  }
  return segments;
}

/** Combine neighbours with the same state. Their counts become those of the time with the most affected instances. */
export function joinEqual(segments, fields = ["state"]) {
  const joined = [];
  for (const segment of segments) {
    const last = joined.at(-1);
    if (fields.some((field) => last?.[field] !== segment[field])) {
      joined.push({ ...segment });
      continue;
    }
    const extent = { start: last.start, end: segment.end, possible: Math.max(last.possible, segment.possible) };
    Object.assign(last, segment.affected > last.affected ? segment : {}, extent);
  }
  return joined;
}

/** States of periods, and what they mean for an instance. The first one counts. A state that was interrupted hides no problem. */
const PRECEDENCE = [
  ["deregistered", "absent"],
  ["maintenance", "maintenance"],
  ["critical", "critical"],
  ["warning", "warning"],
  ["partly maintenance", "maintenance"],
  ["partly deregistered", "absent"],
  ["starting", "starting"],
  ["registered", "passing"],
];

/** Return the spans, and a copy of each combined one with a state such as `combined critical`. */
const markCombined = (spans) =>
  spans.flatMap((span) => (span.isCombined ? [span, { ...span, state: `combined ${span.state}` }] : span));

function evaluateInstance(countOpen) {
  if (!countOpen("registered")) return { state: "absent", isCombined: false };
  const [name, state] = PRECEDENCE.find(([name]) => countOpen(name));
  return { state, isCombined: countOpen(name) === countOpen(`combined ${name}`) };
}

const REGISTERED_STATES = [...PROBLEMS, "passing", "starting"];

function evaluateService(countOpen) {
  const total = REGISTERED_STATES.reduce((sum, state) => sum + countOpen(state), 0);
  const isKnown = !countOpen("gap") || countOpen("recorded");
  const state = isKnown ? (REGISTERED_STATES.find(countOpen) ?? "absent") : "gap";
  const possible = countOpen(state);
  const certain = possible - countOpen(`combined ${state}`);
  return {
    state,
    isCombined: !certain,
    affected: certain || Math.min(1, possible),
    possible,
    total: total && total + countOpen("combined absent"),
  };
}

function toPeriod(row) {
  // The maintenance of a sidecar hides no problem of its instance either.
  const isPartial = (row.Count > 1 || row.OfSidecar) && ["maintenance", "deregistered"].includes(row.State);
  return {
    row,
    isCombined: row.Count > 1,
    start: parseTime(row.StartTime),
    end: row.EndTime ? parseTime(row.EndTime) : Infinity,
    state: isPartial ? `partly ${row.State}` : row.State,
  };
}

function listInstances(periods, range) {
  const byOwner = Map.groupBy(periods, ({ row }) => ownerKey(row.Node, row.ServiceID));
  return [...byOwner].flatMap(([key, own]) => {
    const row = own.find(({ state }) => state === "registered")?.row;
    if (!row) return [];
    const spans = markCombined([...own, ...(byOwner.get(ownerKey(row.Node)) ?? [])]);
    const segments = joinEqual(sweep(spans, range, evaluateInstance), ["state", "isCombined"]);
    return [{ key, node: row.Node, name: row.ServiceName, id: row.ServiceID, segments }];
  });
}

function listGaps(health, gapRows) {
  const gaps = gapRows
    .filter(({ Tables }) => Tables.includes("checks") || Tables.includes("catalog"))
    .map((row) => ({ start: parseTime(row.StartTime), end: parseTime(row.EndTime), reason: row.Reason }));
  gaps.unshift({ start: -Infinity, end: parseTime(health.Start), reason: "not_started" });
  // Rows are newest first, so the first of them is the gap that has not ended.
  if (health.StoppedSeconds != null && gaps[1]) gaps[1].end = Infinity;
  return gaps.map((gap) => ({ ...gap, state: "gap" }));
}

/** Return the timeline for the replies of `history/health` and `history/gaps`. `range` has `from` and `to`. */
export function buildTimeline(health, gapRows, range) {
  const periods = health.Rows.map(toPeriod);
  const instances = listInstances(periods, range);
  const gaps = listGaps(health, gapRows);
  const spans = instances.flatMap((instance) => instance.segments);
  // A gap omits only some changes. A problem that lies within it was recorded all the same, and must not be hidden.
  const recorded = spans
    .filter((span) => isProblem(span) && gaps.some(({ start, end }) => start < span.start && span.end < Math.min(end, range.to)))
    .map((span) => ({ ...span, state: "recorded" }));
  /** @type {Segment[]} */
  const segments = sweep([...markCombined(spans), ...gaps, ...recorded], range, evaluateService);
  return { ...range, recorder: health.Node, periods, instances, gaps, segments, episodes: joinEqual(segments) };
}
