/** @file Health of a service or instance over an hour, a day or a week. The URL holds `period`, `until` and `at`. */
import { Off } from "../../ui/static/components/parts.js";
import { now, read, useLoad } from "../../ui/static/core/api.js";
import { capitalize, listNames } from "../../ui/static/core/format.js";
import { PROBLEMS } from "../../ui/static/core/health.js";
import { agent, html, loadStyle, useRef } from "../../ui/static/core/html.js";
import { setParams } from "../../ui/static/core/router.js";
import { Chart } from "./timeline-chart.js";
import { Moment } from "./timeline-moment.js";
import { buildTimeline, encodeTime, parseTime, SECOND } from "./timeline-segments.js";
import { listSidecars, readSidecarRows } from "./timeline-sidecars.js";
import { describeTimeline } from "./timeline-text.js";

await loadStyle(import.meta.resolve("./timeline.css"));

const PERIODS = new Map(Object.entries({ hour: 3600 * SECOND, day: 86_400 * SECOND, week: 604_800 * SECOND }));
const USUAL_PERIOD = "day";
const POLL_MS = 3000;
/** Extra delay between polls, as a multiple of the last load time. Each read blocks the recorder, so slow reads back off. */
const PAUSE_FACTOR = 10;
const MAX_PAUSE_MS = 10_000;

/** Return the periods in which the sidecars of the instances in `health` had problems. */
function readSidecarProblems(health, sidecars, params, signal) {
  const registered = health.Rows.filter((row) => row.State === "registered");
  const instances = registered.map((row) => ({ node: row.Node, name: row.ServiceName, id: row.ServiceID }));
  return readSidecarRows(sidecars, instances, async (service) => {
    const { Rows } = await read(`history/health?${new URLSearchParams({ ...params, service, agent: health.Node })}`, signal);
    return Rows.filter((row) => PROBLEMS.includes(row.State));
  });
}

/**
 * Return the timeline that ends at `until`, or now if `until` is NaN. Return null if no server has a history.
 * If no period is `chosen`, it covers a day, or an hour if the history is less than an hour old.
 */
async function readTimeline(filter, sidecars, chosen, until, signal) {
  const end = until || now() * 1000;
  const from = end - PERIODS.get(chosen || USUAL_PERIOD);
  const period = { since: encodeTime(from), ...(until && { until: encodeTime(until) }) };
  const health = await read(`history/health?${new URLSearchParams({ ...filter, ...period })}&optional`, signal);
  if (health.Unreachable) throw new Error(`No history is available from ${listNames(health.Unreachable)}.`);
  if (!health.Node) return null;
  // Fetch again, because the server merges short periods more coarsely for a day than for an hour.
  if (!chosen && parseTime(health.Start) > end - PERIODS.get("hour"))
    return readTimeline(filter, sidecars, "hour", until, signal);
  const scope = { ...period, ...(filter.node && { node: filter.node }) };
  health.Rows.push(...(await readSidecarProblems(health, sidecars, scope, signal)));
  const gaps = await read(`history/gaps?${new URLSearchParams({ ...period, agent: health.Node, limit: "10000" })}`, signal);
  // The browser's estimate of the agent's clock can be off by seconds, so make sure that the end is after the latest change.
  const times = [health.Start, ...health.Rows.map((row) => row.EndTime || row.StartTime)];
  const to = until || Math.max(now() * 1000, parseTime(times.reduce((a, b) => (a > b ? a : b))) + 1);
  return { ...buildTimeline(health, gaps.Rows, { from, to, isLive: !until }), period: chosen || USUAL_PERIOD };
}

function useTimeline(filter, sidecars, period, until) {
  const key = JSON.stringify([filter, sidecars, period, until]);
  const last = useRef({ key: "", pauseMs: 0 });
  async function load(signal) {
    const pauseMs = last.current.key === key ? Math.min(MAX_PAUSE_MS, last.current.pauseMs) : 0;
    if (pauseMs) await new Promise((resolve) => setTimeout(resolve, pauseMs));
    const started = performance.now();
    const timeline = await readTimeline(filter, sidecars, period, until, signal);
    last.current = { key, pauseMs: timeline ? (performance.now() - started) * PAUSE_FACTOR : MAX_PAUSE_MS };
    return timeline;
  }
  const query = useLoad(key, load, until ? 0 : POLL_MS);
  // Keep showing the previous period until the next one has loaded, so that the chart does not lose focus.
  const shown = useRef(undefined);
  if (query.data !== undefined || query.error) shown.current = query.data;
  return { ...query, data: shown.current };
}

/** Return the end of the timeline, or NaN for now. If `at` is outside the timeline, shift the timeline to center it. */
function findEnd(until, at, length) {
  const present = now() * 1000;
  const end = at < (until || present) - length || at >= until ? at + length / 2 : until;
  return end > length && end < present ? end : Number.NaN;
}

function Summary({ query: { data, error }, isPartial }) {
  // The page already reports a lost connection, so don't repeat that here.
  if (error && (error.status !== 0 || !data))
    return html`<span class="quiet">The timeline could not be read: ${error.message}</span>`;
  if (!data) return null;
  const [problems, limits] = describeTimeline(data);
  const rules = agent.hasAcls && !data.instances.length && " It shows only what service:read and node:read allow.";
  const missing = isPartial && " Some sidecars are left out. The pages of their instances include them.";
  return html`${problems} <span class="quiet">${limits}${rules}${missing}</span>`;
}

/** Timeline with its summary and controls. `filter` holds the query parameters that select the service or instance. */
function TimelineView({ filter, sidecars, params }) {
  const fallback = params.has("at") || params.has("until") ? USUAL_PERIOD : "";
  const chosen = PERIODS.has(params.get("period")) ? params.get("period") : fallback;
  const requested = parseTime(params.get("at"));
  const until = findEnd(parseTime(params.get("until")), requested, PERIODS.get(chosen || USUAL_PERIOD));
  const query = useTimeline(filter, sidecars, chosen, until);
  const timeline = query.data;
  const period = chosen || timeline?.period;
  if (timeline === null) return html`<${Off} text="For a timeline, add to a server:" setting='history { retention = "30d" }' />`;

  const at = timeline && requested >= timeline.from && requested < timeline.to ? requested : Number.NaN;
  // Pin the end if the selection is near the start. Otherwise a live timeline would scroll past the selected time.
  const endFor = (time) => until || (time < timeline.from + 60 * SECOND && timeline.to);
  const select = (time) =>
    setParams({ period, at: time && encodeTime(time), until: time && endFor(time) && encodeTime(endFor(time)) });
  const renderPeriod = (id) => html`
    <button aria-pressed=${id === period} onClick=${() => setParams({ period: id, until: "" })}>
      ${capitalize(id)}
    </button>`;
  return html`
    <section class="timeline" aria-label="Timeline">
      <div class="timeline-header">
        <p><${Summary} query=${query} isPartial=${sidecars.isPartial} /></p>
        <div class="timeline-periods" role="group" aria-label="Period">${[...PERIODS.keys()].map(renderPeriod)}</div>
      </div>
      <div class="timeline-frame">${timeline && html`<${Chart} timeline=${timeline} at=${at} onSelect=${select} />`}</div>
      ${at > 0 && html`<${Moment} timeline=${timeline} filter=${filter} sidecars=${sidecars} at=${at} onSelect=${select} />`}
    </section>`;
}

/** Timeline of the service `name`, or of one of its instances if `node` and `instanceId` are set. */
export default function Timeline({ name, node, instanceId, instances, params }) {
  const filter = { service: name, ...(node && { node, "service-id": instanceId }) };
  const sidecars = listSidecars(instances);
  return html`<${TimelineView} key=${JSON.stringify(filter)} filter=${filter} sidecars=${sidecars} params=${params} />`;
}
