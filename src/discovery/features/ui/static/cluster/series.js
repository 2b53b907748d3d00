/** @file The charts of the page Cluster, and how their lines follow from the samples of the servers. */
import { number, size } from "../core/format.js";

export const STEP_SECONDS = 10;
const SPAN_SECONDS = 3600;
const MIN_SPAN_SECONDS = 600;

const decimal = (value) => (value >= 100 ? number(Math.round(value)) : String(Number(value.toPrecision(2))));
const milliseconds = (value) => (value >= 1000 ? `${decimal(value / 1000)} s` : `${decimal(value)} ms`);

// A line has a function from the samples of one moment to `{value, server}`, or to nothing if they have no such value.
const highest = (points) => points.filter(({ value }) => value !== undefined).sort((a, b) => b.value - a.value)[0];
const worst = (get) => (samples) => highest(samples.map((sample) => ({ value: get(sample), server: sample.server })));
const total = (field) => (samples) => ({ value: samples.reduce((sum, sample) => sum + sample[field], 0) });
const timing = (field) => [
  { label: "Mean", measure: worst((sample) => sample[field]?.Mean) },
  { label: "Slowest", measure: worst((sample) => sample[field]?.Max) },
];

/** `floor` is the lowest top of the axis, so that noise does not look like a problem. */
const CHARTS = [
  {
    title: "Requests per second",
    format: decimal,
    floor: 4,
    lines: [
      { label: "From agents", measure: total("RpcRate") },
      { label: "HTTP", measure: total("HTTPRate") },
      { label: "DNS", measure: total("DNSRate") },
    ],
  },
  {
    title: "Request latency",
    format: milliseconds,
    floor: 4,
    lines: [
      { label: "Writes", measure: worst((sample) => sample.WriteTime?.Mean) },
      { label: "Slowest write", measure: worst((sample) => sample.WriteTime?.Max) },
      { label: "DNS", measure: worst((sample) => sample.DNSTime?.Mean) },
    ],
  },
  { title: "Commit time", format: milliseconds, floor: 4, lines: timing("CommitTime") },
  { title: "Leader disk latency", format: milliseconds, floor: 4, lines: timing("DiskTime") },
  {
    title: "Elections",
    format: decimal,
    floor: 2,
    isCount: true,
    lines: [{ label: "Elections", measure: (_, moment) => ({ value: moment.elections }) }],
  },
  {
    title: "Follower lag",
    format: decimal,
    floor: 10,
    lines: [{ label: "Entries behind", measure: (_, moment) => highest(moment.lags) }],
  },
  {
    title: "Memory",
    format: size,
    floor: 1,
    isBytes: true,
    lines: [{ label: "Resident", measure: worst((sample) => sample.MemoryBytes) }],
  },
  { title: "Event loop lag", format: milliseconds, floor: 10, lines: timing("LoopDelay") },
];

/** Return each recorded step with the samples of all servers, the number of elections and the lag of each follower. */
function listMoments(servers) {
  const samples = servers.flatMap(({ Name, Samples }) => Samples.map((sample) => ({ ...sample, server: Name })));
  const byTime = Map.groupBy(samples, (sample) => sample.Time);
  const end = Math.max(...byTime.keys());
  const recorded = end - Math.min(...byTime.keys()) + STEP_SECONDS;
  const span = Math.min(SPAN_SECONDS, Math.max(MIN_SPAN_SECONDS, recorded));
  let term = 0;
  return Array.from({ length: span / STEP_SECONDS }, (_, step) => {
    const time = end - span + (step + 1) * STEP_SECONDS;
    const found = byTime.get(time) ?? [];
    // Each election has a term of its own. So it counts once, even if its winner has restarted since.
    const previousTerm = term;
    term = Math.max(term, ...found.map((sample) => sample.Term));
    const lags = found.flatMap((sample) => Object.entries(sample.Followers ?? {})).map(([server, value]) => ({ server, value }));
    return { time, samples: found, elections: previousTerm ? term - previousTerm : 0, lags };
  });
}

/** Return the times, and the charts with `points` for each line. `chosen` is the name of a server, or empty for all. */
export function buildCharts(servers, chosen) {
  const isChosen = ({ server }) => !chosen || server === chosen;
  const moments = listMoments(servers).map((moment) => ({
    ...moment,
    samples: moment.samples.filter(isChosen),
    lags: moment.lags.filter(isChosen),
  }));
  const addPoints = (line) => ({
    label: line.label,
    points: moments.map((moment) => (moment.samples.length ? line.measure(moment.samples, moment) : undefined)),
  });
  return {
    times: moments.map(({ time }) => time),
    charts: CHARTS.map((chart) => ({ ...chart, lines: chart.lines.map(addPoints) })),
  };
}
