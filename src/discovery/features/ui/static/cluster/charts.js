/** @file Charts of the last hour, with their values as text for the moment that pointer or slider selects. */
import { Empty, Loaded } from "../components/page.js";
import { read, useLoad } from "../core/api.js";
import { clockTime, listNames } from "../core/format.js";
import { html, useMemo, useState } from "../core/html.js";
import { setParams } from "../core/router.js";
import { Plot } from "./plot.js";
import { buildCharts, STEP_SECONDS } from "./series.js";

const TARGET = "internal/ui/servers?samples";

const formatTime = (seconds) => clockTime(seconds * 1000);

function describePoint({ format }, point) {
  if (!point) return "none";
  return point.server && point.value ? `${format(point.value)} on ${point.server}` : format(point.value);
}

/** Return what the first line shows for the whole hour. */
function summarize(chart, times) {
  const { points, label } = chart.lines[0];
  const values = points.map((point) => point?.value ?? 0);
  if (chart.isCount) {
    const last = values.findLastIndex(Boolean);
    return last < 0 ? "None recorded" : `${values.reduce((a, b) => a + b)} recorded, the last at ${formatTime(times[last])}`;
  }
  if (!points.some(Boolean)) return `${label}: nothing recorded`;
  const highest = Math.max(...values);
  const peak = values.lastIndexOf(highest);
  return highest ? `${label}: peak ${describePoint(chart, points[peak])} at ${formatTime(times[peak])}` : `${label}: always 0`;
}

function Chart({ chart, times, position, isMarked, onPoint }) {
  const summary = summarize(chart, times);
  const renderLine = ({ label, points }, place) => html`
    <li class="pen-${place}"><span class="quiet">${label}</span> ${describePoint(chart, points[position])}</li>`;
  return html`
    <section class="chart" aria-label=${chart.title}>
      <h2>${chart.title}</h2>
      <p class="quiet cut" aria-hidden="true">${summary}</p>
      <${Plot} chart=${chart} times=${times} position=${isMarked ? position : undefined} label=${summary} onPoint=${onPoint} />
      <ul>${chart.lines.map(renderLine)}</ul>
    </section>`;
}

function Controls({ servers, chosen, times, position }) {
  const selectTime = ({ target }) => setParams({ at: target.value === target.max ? "" : String(times[target.value]) });
  return html`
    <div class="chart-controls">
      <select aria-label="Server" value=${chosen} onChange=${({ target }) => setParams({ server: target.value })}>
        <option value="">All servers</option>
        ${servers.map(({ Name }) => html`<option key=${Name} value=${Name}>${Name}</option>`)}
      </select>
      <input type="range" aria-label="Chart time" aria-valuetext=${formatTime(times[position])}
        min="0" max=${times.length - 1} value=${position} onInput=${selectTime} />
      <span class="quiet">Values at <time>${formatTime(times[position])}</time></span>
    </div>`;
}

function Recorded({ servers, params }) {
  const chosen = servers.find(({ Name }) => Name === params.get("server"))?.Name ?? "";
  const { times, charts } = useMemo(() => buildCharts(servers, chosen), [servers, chosen]);
  const [pointed, setPointed] = useState(undefined);
  const selected = times.indexOf(Number(params.get("at")));
  const marked = pointed ?? (selected < 0 ? undefined : selected);
  const position = marked ?? times.length - 1;
  const missing = servers.filter((server) => !server.HasReplied).map((server) => server.Name);
  const shared = { times, position, isMarked: marked !== undefined, onPoint: setPointed };
  return html`
    <${Controls} servers=${servers} chosen=${chosen} times=${times} position=${position} />
    <div class="scroll cluster-body" tabindex="0">
      ${missing.length > 0 && html`<p class="warning">Metrics are missing because ${listNames(missing)} did not respond.</p>`}
      <div class="charts">${charts.map((chart) => html`<${Chart} key=${chart.title} chart=${chart} ...${shared} />`)}</div>
      <p class="quiet">
        Requests are the sum of the servers; other lines show the server with the highest value. ${" "}
        A server loses its metrics when it restarts.
      </p>
    </div>`;
}

export default function Charts({ params }) {
  const query = useLoad(TARGET, (signal) => read(TARGET, signal), STEP_SECONDS * 1000);
  function renderReports({ Servers }) {
    if (Servers.some((server) => server.Samples.length)) return html`<${Recorded} servers=${Servers} params=${params} />`;
    return html`<${Empty} text="The servers have just begun to record. The first values appear within twenty seconds." />`;
  }
  return html`<${Loaded} query=${query} isPart>${renderReports}<//>`;
}
