/** @file Services: what is down, since when, and why. */
import { Actions, rule } from "../components/actions.js";
import { Empty, Headline, listReadRules, Loaded, loginOr } from "../components/page.js";
import { renderSummary, SummaryList } from "../components/summaries.js";
import { CURL_PUT, read, useLoad, useSummaries } from "../core/api.js";
import { atTime, count, listNames, number } from "../core/format.js";
import { AGENT_CHECK, compareImpact, isDown, shortReason, statePredicate, toSummaryRow } from "../core/health.js";
import { agent, html } from "../core/html.js";
import { link, route } from "../core/router.js";

const MAX_CAUSES = 3;
const REGISTER_COMMAND = `${CURL_PUT} -d '{"Name": "web", "Port": 8080}' ${location.origin}/v1/agent/service/register`;

const SPLITS_POLL_MS = 10_000;

function renderRow(row) {
  const { Holder: holder, Overrides: overrides } = row.summary;
  const remarks = [holder && `held by ${holder}`, overrides && count(overrides, "override"), ...row.tags.slice(0, 20)];
  return renderSummary(row, link("services", row.key), remarks.filter(Boolean).join(", "));
}

/** Return the splits that have a problem. A service can be healthy although its split sends traffic nowhere. */
function useBrokenSplits() {
  const { data = [] } = useLoad("splits", (signal) => read("internal/ui/splits", signal), SPLITS_POLL_MS);
  return data.filter(({ Impact }) => Impact);
}

const nameRows = (rows) => listNames(rows.map((row) => row.key));

function describeFailedNodes(nodes) {
  const areSilent = nodes.every((node) => node.CheckID === AGENT_CHECK);
  if (nodes.length > 1) return ` ${number(nodes.length)} nodes ${areSilent ? "became unreachable" : "have a critical check"}.`;
  const event = areSilent ? "became unreachable" : "failed a check";
  return nodes.map(({ Node, Since }) => html` Node <span class="word">${Node}</span> ${event}${atTime(Since)}.`);
}

/** Return one sentence for each failed node, with the services that it affects. Those that affect most come first. */
function describeNodeCauses(rows, failedNodes) {
  const losses = rows.flatMap((row) => Object.keys(row.summary.OnFailedNodes ?? {}).map((node) => ({ node, key: row.key })));
  const byNode = Map.groupBy(losses, ({ node }) => node);
  const causes = failedNodes.map((check) => ({ check, services: byNode.get(check.Node) ?? [] }));
  causes.sort((a, b) => b.services.length - a.services.length);
  const describe = ({ check, services }) => html`
    <a class="word" href=${link("nodes", check.Node)}>${check.Node}</a>${" "}
    ${check.CheckID === AGENT_CHECK ? "is unreachable" : `reports “${shortReason(check).slice(0, 80)}”`}
    ${services.length > 0 && `, which affects ${nameRows(services)}`}.${" "}`;
  const more = causes.length - MAX_CAUSES;
  return html`
    ${causes.slice(0, MAX_CAUSES).map(describe)}
    ${more > 0 && html`<a href="${link("nodes")}?status=critical">${count(more, "more node")}</a>`}`;
}

function describeWell(total, { isFiltered, hidden }) {
  if (!total) return hidden.length ? `No service is visible without ${listReadRules(hidden)}.` : "There are no services to show.";
  if (isFiltered) return `The ${count(total, "visible service is", "visible services are")} healthy.`;
  return total > 1 ? `All ${number(total)} services are healthy.` : "The only service is healthy.";
}

/** Return the sentences about the services with problems, the most important one first. */
function describeImpact(problems, splits) {
  const down = problems.filter(isDown);
  const degraded = problems.filter((row) => row.summary.Impact === "degraded").length;
  const sentences = [
    down.length && `${nameRows(down)} ${down.length === 1 ? "is" : "are"} down.`,
    degraded && `${count(degraded, "service is", "services are")} degraded.`,
    splits.length && `${count(splits.length, "split has", "splits have")} a part without healthy instances.`,
  ].filter(Boolean);
  if (sentences.length || !problems.length) return sentences;
  const affected = problems.filter((row) => row.state === problems[0].state).length;
  return [`${count(affected, "service")} ${statePredicate(problems[0].state, affected)}.`];
}

function ServicesHeadline({ rows, failedNodes, omitted, query }) {
  const problems = rows.filter((row) => row.problem).sort(compareImpact);
  const splits = useBrokenSplits();
  const [bold, ...others] = describeImpact(problems, splits);
  const instances = rows.reduce((sum, row) => sum + row.total, omitted.Instances);
  const total = rows.length + omitted.Services;
  const text = [
    !bold && describeWell(total, query),
    others.map((sentence) => ` ${sentence}`).join(""),
    describeFailedNodes(failedNodes),
  ];
  const known = query.isFiltered ? "visible" : "registered";
  const isCalm = instances > 0 && !rows.some(({ summary }) => summary.Impact || summary.Standby);
  return html`
    <${Headline} title="Services" ...${total ? { bold, text } : loginOr("the services", { text })}>
      ${isCalm && `${count(instances, "instance is", "instances are")} ${known}, and none is critical. `}
      ${describeNodeCauses(problems, failedNodes)}
      ${splits.map(({ Service, Summary }) => html`<a href=${link("services", Service)}>${Summary}</a>${" "}`)}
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
      ? html`<${Empty} text="To register a service:" command=${REGISTER_COMMAND} needs="service:read and node:read" />`
      : html`<${Empty} text="Register a service with an agent of ${datacenter}." needs="service:read and node:read" />`;
  // The servers always register the service `consul`.
  const renderPage = ({ rows, FailedNodes = [], Omitted = { Services: 0, Instances: 0 } }) => html`
    <${ServicesHeadline} rows=${rows} failedNodes=${FailedNodes} omitted=${Omitted} query=${query} />
    <${SummaryList} rows=${rows} params=${params} kind="service" filterLabel="Filter by name, tag or metadata"
      omitted=${Omitted.Services} renderRow=${renderRow} renderActions=${renderActions}>
      ${rows.every((row) => row.key === "consul") && advice}
    <//>`;
  return html`<${Loaded} query=${query}>${renderPage}<//>`;
}
