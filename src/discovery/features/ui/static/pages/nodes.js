/** @file Nodes: which have failed, and which run instances with problems. */
import { NodeActions } from "../actions/nodes.js";
import { Empty, Headline, Loaded } from "../components/page.js";
import { renderSummary, SummaryList } from "../components/summaries.js";
import { useSummaries } from "../core/api.js";
import { atTime, count, number } from "../core/format.js";
import { hasFailedNode, toSummaryRow } from "../core/health.js";
import { html } from "../core/html.js";
import { link } from "../core/router.js";

const renderRow = (row) => renderSummary(row, link("nodes", row.key), row.address);

function describeNodes(rows, failed) {
  const { length: total } = rows;
  if (failed.length === 1) return { bold: `Node ${failed[0].key} stopped answering`, text: `${atTime(failed[0].since)}.` };
  if (failed.length) return { bold: `${number(failed.length)} of ${number(total)} nodes stopped answering.` };
  if (total > 1) return { text: `None of the ${number(total)} nodes has failed.` };
  return { text: total ? "The only node has not failed." : "There are no nodes to show." };
}

export default function Nodes({ params }) {
  function renderPage({ rows }) {
    const failed = rows.filter(hasFailedNode);
    const others = rows.filter((row) => row.state === "critical" && !hasFailedNode(row)).length;
    const noun = failed.length ? "other node" : "node";
    return html`
      <${Headline} title="Nodes" ...${describeNodes(rows, failed)}>
        ${others ? count(others, `${noun} has`, `${noun}s have`) : `No ${noun} has`} a critical check.
      <//>
      <${SummaryList} rows=${rows} params=${params} kind="node" filterLabel="Filter by name, IP or metadata"
        renderRow=${renderRow} renderActions=${(nodes) => html`<${NodeActions} nodes=${nodes} />`}>
        ${!rows.length && html`<${Empty} text="A node appears when its agent joins the cluster." needs="node:read" />`}
      <//>`;
  }
  return html`<${Loaded} query=${useSummaries("internal/ui/node-health", "Nodes", toSummaryRow)}>${renderPage}<//>`;
}
