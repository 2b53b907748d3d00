/**
 * @file Health over time, computed from the history's periods and gaps. Times are in microseconds, because changes can be that
 * close together.
 */
import { PROBLEMS } from "../../ui/static/core/health.js";

export const SECOND = 1_000_000;

/**
 * Section of a timeline. `state` is a check state, `starting` (no result yet), `absent` (no instance) or `gap`.
 * @typedef {object} Segment
 * @property {number} start
 * @property {number} end
 * @property {string} state
 * @property {boolean} [isCombined] Whether the state comes only from merged periods, and so was intermittent.
 * @property {number} [affected] Number of instances known to have been in this state at the same time.
 * @property {number} [possible] Upper bound for `affected`. It includes merged periods, which may or may not have overlapped.
 * @property {number} [total] Number of registered instances.
 */

/** Parse an RFC 3339 timestamp that ends in `Z`. Return NaN if it is invalid. */
export function parseTime(text) {
  const [, whole, fraction = ""] = /^(.*?)(?:\.(\d+))?Z$/.exec(text ?? "") ?? [];
  return Date.parse(`${whole}Z`) * 1000 + Number(fraction.padEnd(6, "0").slice(0, 6));
}

export function encodeTime(time) {
  const fraction = time % SECOND ? `.${String(time % SECOND).padStart(6, "0")}` : "";
  return `${new Date(Math.floor(time / SECOND) * 1000).toISOString().slice(0, 19)}${fraction}Z`;
}

/** Return a case-insensitive key for an instance, or for the node itself if `id` is empty. */
export const ownerKey = (node, id = "") => JSON.stringify([node, id]).toLowerCase();

export const isProblem = ({ state }) => PROBLEMS.includes(state);

export const findAt = (spans, time) => spans.find(({ start, end }) => start <= time && time < end);

/** Split the range into segments at every span boundary. `evaluate` receives a function that counts the open spans in a state. */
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

/** Merge adjacent segments with the same state. The result takes its counts from the segment with the most affected instances. */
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

/**
 * Period states and the instance state that each implies. The first match wins. `partly` states rank below warning and critical,
 * so that they cannot hide a problem.
 */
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

/** Return the spans, plus a copy of each merged span with a state such as `combined critical`. */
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
  // Like intermittent maintenance, a sidecar's maintenance must not hide a problem of the instance.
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
  // Gaps are sorted newest first, so the ongoing gap is the first one after the `not_started` entry.
  if (health.StoppedSeconds != null && gaps[1]) gaps[1].end = Infinity;
  return gaps.map((gap) => ({ ...gap, state: "gap" }));
}

/** Build the timeline from the `history/health` and `history/gaps` responses. `range` has `from` and `to`. */
export function buildTimeline(health, gapRows, range) {
  const periods = health.Rows.map(toPeriod);
  const instances = listInstances(periods, range);
  const gaps = listGaps(health, gapRows);
  const spans = instances.flatMap((instance) => instance.segments);
  // Some changes may still be recorded during a gap. If a problem lies entirely within one, show it instead of the gap.
  const recorded = spans
    .filter((span) => isProblem(span) && gaps.some(({ start, end }) => start < span.start && span.end < Math.min(end, range.to)))
    .map((span) => ({ ...span, state: "recorded" }));
  /** @type {Segment[]} */
  const segments = sweep([...markCombined(spans), ...gaps, ...recorded], range, evaluateService);
  return { ...range, recorder: health.Node, periods, instances, gaps, segments, episodes: joinEqual(segments) };
}
