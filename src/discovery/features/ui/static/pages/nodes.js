/** @file Nodes: which have failed, and which run instances with problems. */
import { NodeActions } from "../actions/nodes.js";
import { Empty, Headline, Loaded, loginOr } from "../components/page.js";
import { renderSummary, SummaryList } from "../components/summaries.js";
import { useSummaries } from "../core/api.js";
import { atTime, count, number } from "../core/format.js";
import { hasFailedNode, toSummaryRow } from "../core/health.js";
import { html } from "../core/html.js";
import { link } from "../core/router.js";

const renderRow = (row) => renderSummary(row, link("nodes", row.key), row.address);

/** Return whether a check of the node itself is critical, which removes all its instances from the results. */
const failsOwnCheck = (row) => row.state === "critical" && !row.problem.ServiceID;

/** Return the headline for the nodes that are unreachable, or else for those that fail a check of their own. */
function describeNodes(rows, failed, noun) {
  const { length: total } = rows;
  if (failed.length) {
    const [{ key, problem, since }] = failed;
    const check = failed.length === 1 && problem.Name ? `the check “${problem.Name}”` : "a check";
    const event = hasFailedNode(failed[0]) ? "became unreachable" : `failed ${check}`;
    if (failed.length === 1) return { bold: `Node ${key} ${event}`, text: `${atTime(since)}.` };
    return { bold: `${number(failed.length)} of ${number(total)} ${noun}s ${event}.` };
  }
  if (total > 1) return { text: `None of the ${number(total)} ${noun}s has failed.` };
  return total ? { text: `The only ${noun} has not failed.` } : loginOr("the nodes", { text: "There are no nodes to show." });
}

export default function Nodes({ params }) {
  function renderPage({ rows }, { isFiltered }) {
    const failed = rows.filter(rows.some(hasFailedNode) ? hasFailedNode : failsOwnCheck);
    const others = rows.filter((row) => row.state === "critical").length - failed.length;
    const known = isFiltered ? "visible node" : "node";
    const noun = failed.length ? `other ${known}` : known;
    return html`
      <${Headline} title="Nodes" ...${describeNodes(rows, failed, known)}>
        ${rows.length > 0 && `${others ? count(others, `${noun} has`, `${noun}s have`) : `No ${noun} has`} a critical check.`}
      <//>
      <${SummaryList} rows=${rows} params=${params} kind="node" filterLabel="Filter by name, IP or metadata"
        renderRow=${renderRow} renderActions=${(nodes) => html`<${NodeActions} nodes=${nodes} />`}>
        ${!rows.length && html`<${Empty} text="A node appears when its agent joins the cluster." needs="node:read" />`}
      <//>`;
  }
  return html`<${Loaded} query=${useSummaries("internal/ui/node-health", "Nodes", toSummaryRow)}>${renderPage}<//>`;
}
