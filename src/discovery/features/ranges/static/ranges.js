/** @file The tab Ranges: spans, sizes, leaders, replicas and moves. */
import { List } from "../../ui/static/components/list.js";
import { Empty, FilterInput, Loaded, Shape } from "../../ui/static/components/page.js";
import { filterRows } from "../../ui/static/core/filter.js";
import { capitalize, count, listNames, number, size } from "../../ui/static/core/format.js";
import { compareStates } from "../../ui/static/core/health.js";
import { html, loadStyle } from "../../ui/static/core/html.js";
import { keyLink } from "../../ui/static/core/router.js";
import { describeTotals, isMoving, NoLeader, NoRanges, rateRange, useRanges } from "./status.js";

await loadStyle(import.meta.resolve("./ranges.css"));

function describeSpan({ Prefix, Start, End }) {
  if (!Start) return "no keys yet";
  const [from, to] = [Start, End].map((key) => key.slice(Prefix.length));
  if (!from) return to ? `up to ${to}` : "all keys";
  return to ? `${from} to ${to}` : `from ${from}`;
}

function renderReplica({ Server, Voter, Healthy }, place, leader) {
  const remark = !Healthy ? " (not healthy)" : Voter ? "" : " (no vote)";
  const text = Server === leader ? html`<b>${Server}</b> leads` : html`<span class="quiet">${Server}${remark}</span>`;
  return html`${place > 0 && ", "}${text}`;
}

function renderRow({ ID, Prefix, Keys, Size, WriteRate, Leader, Replicas, State, state, span, share }) {
  const replicas = Replicas.toSorted((a, b) => Number(b.Server === Leader) - Number(a.Server === Leader));
  const figures = Keys === null ? "figures unknown" : `${count(Keys, "key")}, ${number(Math.round(WriteRate))} writes/s`;
  return html`
    <${Shape} state=${state} />
    <div>
      <a class="name cut" href=${keyLink(Prefix)} title=${span}><b>${Prefix}</b> ${span}</a>
      <div class="cut quiet">Range ${ID}, ${figures}</div>
    </div>
    <div class="size">${Size === null ? "unknown" : size(Size)}<div class="log" style=${{ "--share": `${100 * share}%` }} /></div>
    <div class="replicas">
      <div class="cut">${replicas.map((replica, place) => renderReplica(replica, place, Leader))}</div>
      <div class="cut ${state === "passing" ? "" : state}">${State !== "healthy" && capitalize(State)}</div>
    </div>`;
}

/** Return the rows that match the filter: first those with problems, then moving ones, then by key. */
function listRows(list, filter) {
  const largest = Math.max(1, ...list.Ranges.map((range) => range.Size));
  const toRow = (range) => ({
    ...range,
    key: String(range.ID),
    state: rateRange(range, list),
    span: describeSpan(range),
    texts: [range.Prefix, range.Start, range.End, range.State, ...range.Replicas.flatMap(({ Server, Zone }) => [Server, Zone])],
    share: range.Size / largest,
  });
  const rows = filterRows(list.Ranges.map(toRow), filter);
  return rows.sort((a, b) => compareStates(a, b) || Number(isMoving(b)) - Number(isMoving(a)));
}

export default function Ranges({ cluster, params }) {
  const query = useRanges(cluster);
  const filter = params.get("filter") ?? "";
  function renderList(list) {
    if (!list.Prefixes.length) return html`<${NoRanges} />`;
    return html`
      <div class="toolbar range-totals">
        <p>${describeTotals(list)}${list.Draining.length > 0 && ` Drained: ${listNames(list.Draining)}.`}</p>
        <${FilterInput} label="Filter by key, server or state" />
      </div>
      <${List} items=${listRows(list, filter)} label="Ranges" kind="range" view=${filter} renderRow=${renderRow}
        headings=${{ shape: "", name: "Range", size: "Size", replicas: "Replicas" }}>
        <${Empty} text=${filter ? "No range matches the filter." : "The first range is being created."} />
      <//>`;
  }
  return cluster.leader || query.data ? html`<${Loaded} query=${query} isPart>${renderList}<//>` : html`<${NoLeader} />`;
}
