/** @file Services: what is down, since when, and why. */
import { Actions, rule } from "../components/actions.js";
import { Empty, Headline, Loaded } from "../components/page.js";
import { renderSummary, SummaryList } from "../components/summaries.js";
import { CURL_PUT, useSummaries } from "../core/api.js";
import { atTime, count, listNames, number } from "../core/format.js";
import { PROBLEMS, statePredicate, toSummaryRow } from "../core/health.js";
import { agent, html } from "../core/html.js";
import { link, route } from "../core/router.js";

const REGISTER_COMMAND = `${CURL_PUT} -d '{"Name": "web", "Port": 8080}' ${location.origin}/v1/agent/service/register`;

const renderRow = (row) => renderSummary(row, link("services", row.key), row.tags.slice(0, 20).join(", "));
const nameRows = (rows) => listNames(rows.map((row) => row.key));

function describeFailedNodes(nodes) {
  if (nodes.length > 1) return ` ${number(nodes.length)} nodes stopped answering.`;
  return nodes.map(({ Node, Since }) => html` Node <span class="word">${Node}</span> stopped answering${atTime(Since)}.`);
}

/** Return which services are critical because of failed nodes, and which for other reasons. */
function describeCauses(critical, failedNodes) {
  const withNodes = critical.filter((row) => row.summary.OnFailedNodes);
  const others = critical.filter((row) => row.counts.critical > (row.summary.OnFailedNodes ?? 0));
  const lost = withNodes.reduce((sum, row) => sum + row.summary.OnFailedNodes, 0);
  const sentences = [
    lost && `${nameRows(withNodes)} lost ${count(lost, "instance")} with ${failedNodes.length === 1 ? "it" : "them"}.`,
    others.length && `${nameRows(others)} ${statePredicate("critical", others.length)} on nodes that answer.`,
  ];
  return sentences.filter(Boolean).join(" ");
}

function describeWell(total) {
  if (total > 1) return `All ${number(total)} services are well.`;
  return total ? "The only service is well." : "There are no services to show.";
}

function FailedNodesLink({ nodes }) {
  if (nodes.length > 1) return html`<a href="${link("nodes")}?status=critical">Open the nodes</a>`;
  return nodes.map(({ Node }) => html`<a class="word" href=${link("nodes", Node)}>Open ${Node}</a>`);
}

function ServicesHeadline({ rows, failedNodes, omitted }) {
  const worst = PROBLEMS.find((state) => rows.some((row) => row.state === state));
  const affected = rows.filter((row) => row.state === worst);
  const bold = worst && `${count(affected.length, "service")} ${statePredicate(worst, affected.length)}.`;
  const instances = rows.reduce((sum, row) => sum + row.total, omitted.Instances);
  const total = rows.length + omitted.Services;
  const calmDetails = instances > 0 && `${count(instances, "instance is", "instances are")} registered, and none is critical.`;
  return html`
    <${Headline} title="Services" bold=${bold} text=${[!worst && describeWell(total), describeFailedNodes(failedNodes)]}>
      ${worst === "critical" ? describeCauses(affected, failedNodes) : calmDetails} <${FailedNodesLink} nodes=${failedNodes} />
    <//>`;
}

function renderActions(rows) {
  const names = rows.map((row) => row.key);
  async function run() {
    const { deregisterCritical } = await import("../actions/instances.js");
    await deregisterCritical(names);
  }
  const actions = [{ label: "Deregister critical instances", shortcut: "Delete", run }];
  return html`<${Actions} actions=${actions} needs=${names.map((name) => rule("service", name))} />`;
}

export function Services({ params }) {
  const query = useSummaries("internal/ui/service-health", "Services", toSummaryRow, agent.firstRows);
  const { datacenter } = route.value;
  const advice =
    datacenter === agent.datacenter
      ? html`<${Empty} text="To register a service:" command=${REGISTER_COMMAND} needs="service:read" />`
      : html`<${Empty} text="Register a service with an agent of ${datacenter}." needs="service:read" />`;
  // The servers always register the service `consul`.
  const renderPage = ({ rows, FailedNodes = [], Omitted = { Services: 0, Instances: 0 } }) => html`
    <${ServicesHeadline} rows=${rows} failedNodes=${FailedNodes} omitted=${Omitted} />
    <${SummaryList} rows=${rows} params=${params} kind="service" filterLabel="Filter by name, tag or metadata"
      omitted=${Omitted.Services} renderRow=${renderRow} renderActions=${renderActions}>
      ${rows.every((row) => row.key === "consul") && advice}
    <//>`;
  return html`<${Loaded} query=${query}>${renderPage}<//>`;
}
