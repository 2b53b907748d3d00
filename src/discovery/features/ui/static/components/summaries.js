/** @file List of services or nodes with their health. */
import { filterRows } from "../core/filter.js";
import { capitalize, count, number } from "../core/format.js";
import { compareImpact, isDown, PROBLEMS, stateWords, summaryReason } from "../core/health.js";
import { html, useMemo } from "../core/html.js";
import { setParams, withParams } from "../core/router.js";
import { SelectionBar } from "./actions.js";
import { List, useSelection } from "./list.js";
import { Age, Columns, Comb, Empty, FilterInput, Imported, Loading, Shape, Tabs } from "./page.js";

const FILTER_HELP = "Filters are words, -word, and tag:, meta: or status: with a whole value.";

/** Rows arrive sorted by name, and sorting is stable. */
const ORDERS = new Map([
  ["status", compareImpact],
  ["name", () => 0],
  ["change", (a, b) => (Date.parse(b.since) || 0) - (Date.parse(a.since) || 0)],
  ["size", (a, b) => b.total - a.total],
]);

/** Return "2 of 6 critical", or nothing if no instance has the state of the row. */
export function renderShare(row) {
  const { state, counts, total } = row;
  if (isDown(row)) return html`<b class="critical down">Down</b>, 0 of ${number(total)} healthy`;
  if (state === "passing" || !counts[state]) return null;
  return html`<b class=${state}>${number(counts[state])} of ${number(total)}</b> ${stateWords(state)}`;
}

/** Return the cells of a row. `remark` is shown if there is no problem. */
export function renderSummary(row, href, remark) {
  const { key, state, counts, total, problem, since } = row;
  const isWell = state === "passing";
  return html`
    <${Shape} state=${state} />
    <a class="name cut ${isWell ? "" : "bold"}" href=${href} title=${key}>${key}</a>
    <${Comb} counts=${counts} total=${total} />
    <span class="count cut ${isWell ? "quiet" : ""}">${renderShare(row) ?? count(total, "instance")}</span>
    <span class="reason cut ${isWell ? "quiet" : ""}">${problem ? summaryReason(row) : remark}</span>
    ${!isWell && html`<${Age} since=${since} />`}`;
}

/** Return the view that the address selects. Consul writes `sort=Name:asc` and `status=critical,warning`. */
function readView(params) {
  const [sort, direction] = (params.get("sort") ?? "").toLowerCase().split(":");
  const status = params.get("status") ?? "";
  return { filter: params.get("filter"), status, sort: ORDERS.has(sort) ? sort : "status", isReversed: direction === "desc" };
}

function applyView(rows, { filter, status, sort, isReversed }, omitted) {
  const matches = filterRows(rows, filter);
  const items = matches.filter((row) => !status || status.includes(row.state)).sort(ORDERS.get(sort));
  const toTab = (state) => ({
    id: state,
    state,
    label: capitalize(state),
    total: matches.filter((row) => row.state === state).length,
  });
  return {
    items: isReversed ? items.reverse() : items,
    tabs: [{ id: "", label: "All", total: matches.length + omitted }, ...PROBLEMS.map(toTab)],
  };
}

const LazyChanges = () => html`
  <${Imported} module="components/changes.js" isPart>${({ Changes }) => html`<${Changes} />`}<//>`;

/** Return whether the top of the list is correct without the passing rows that are still loading. */
const suitsFirstRows = (params) => [...params].every(([name, value]) => name === "status" && PROBLEMS.includes(value));

/** `omitted` is the number of passing rows that are still loading. */
export function SummaryList({ rows, omitted = 0, params, kind, filterLabel, renderRow, renderActions, children }) {
  const view = readView(params);
  const viewKey = JSON.stringify(view);
  const { items, tabs } = useMemo(() => applyView(rows, view, omitted), [rows, viewKey]);
  const isWaiting = omitted > 0 && !suitsFirstRows(params);
  const selection = useSelection(isWaiting ? [] : items);
  const reason = `Last reported problem, or ${kind === "node" ? "address" : "tags"}`;
  const headings = { shape: "", name: capitalize(kind), comb: "Instances", count: "Health", reason, age: "Since" };
  const list = html`
    <${List} items=${items} label="${kind}s" kind="${kind} summary" view=${viewKey} isPartial=${omitted > 0}
      selection=${selection} renderRow=${renderRow} headings=${headings}>
      ${rows.length > 0 && html`<${Empty} text="No ${kind} matches. ${FILTER_HELP}" />`}
    <//>`;
  return html`
    <${Columns} sideTitle="What changed" side=${!omitted && html`<${LazyChanges} />`}>
      <${Tabs} tabs=${tabs} current=${view.status} href=${(status) => withParams({ status })}>
        <${FilterInput} label=${filterLabel} />
        <select aria-label="Order" value=${view.sort} onChange=${(event) => setParams({ sort: event.target.value })}>
          ${[...ORDERS.keys()].map((name) => html`<option value=${name}>By ${name}</option>`)}
        </select>
      <//>
      ${children}
      ${isWaiting ? html`<${Loading} />` : list}
    <//>
    <${SelectionBar} selection=${selection}>${renderActions(selection.items)}<//>`;
}
