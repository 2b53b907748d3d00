/** @file Node: its checks, instances, sessions, addresses and metadata. */
import { InstanceActions, runChecks } from "../actions/instances.js";
import { NodeActions } from "../actions/nodes.js";
import { SelectionBar } from "../components/actions.js";
import { Changes } from "../components/changes.js";
import { Checks } from "../components/checks.js";
import { InstanceList } from "../components/instance-list.js";
import { useSelection } from "../components/list.js";
import { Columns, describeMissing, Facts, FilterInput, Headline, Loaded, Tabs } from "../components/page.js";
import { Parts, partTabs } from "../components/parts.js";
import { Sessions } from "../components/sessions.js";
import { path, useWatch } from "../core/api.js";
import { atTime, count, number } from "../core/format.js";
import { AGENT_CHECK, statePredicate } from "../core/health.js";
import { html, useMemo } from "../core/html.js";
import { equalsFilter, evaluateChecks, hasAgent, toInstances } from "../core/instances.js";
import { fitsInPath, link } from "../core/router.js";

const listFacts = (node) => [
  ["Address", node.Address],
  ...Object.entries(node.TaggedAddresses ?? {}).filter(([, address]) => address !== node.Address),
  ["ID", node.ID && html`<code>${node.ID}</code>`],
  ...Object.entries(node.Meta ?? {}),
];

function listInstances({ Node, Services }, checks) {
  const byService = Map.groupBy(checks, (check) => check.ServiceID);
  const checksOf = (service) => ["", service.ID].flatMap((id) => byService.get(id) ?? []);
  return toInstances(Object.values(Services ?? {}).map((Service) => ({ Node, Service, Checks: checksOf(Service) })));
}

function NodeHeadline({ name, node, checks, instances, isFiltered }) {
  const { state, problem } = evaluateChecks(checks.filter((check) => !check.ServiceID));
  const agentCheck = checks.find((check) => check.CheckID === AGENT_CHECK);
  const hasFailed = agentCheck?.Status === "critical";
  const remark = hasAgent(node, checks) ? "" : " without an agent";
  const condition = problem ? statePredicate(state, 1) : agentCheck ? "is reachable" : `is registered${remark}`;
  const critical = instances.filter((instance) => instance.state === "critical").length;
  const noun = isFiltered ? "visible instance" : "instance";
  const nodes = [{ key: name, problem: hasFailed ? agentCheck : problem }];
  const more = [{ label: "Run checks now", shortcut: "r", run: () => runChecks(checks) }];
  return html`
    <${Headline} title=${name} bold=${name} parents=${[["Nodes", link("nodes")]]}
      text=" ${hasFailed ? `became unreachable${atTime(agentCheck.StatusChangedAt)}` : condition}."
      actions=${agentCheck && html`<${NodeActions} nodes=${nodes} more=${more} />`}>
      It has ${count(instances.length, noun)}${critical > 0 && `, ${number(critical)} critical`}.
    <//>`;
}

function NodeView({ name, tab, catalog, checks, isFiltered, params }) {
  const instances = useMemo(() => listInstances(catalog, checks), [catalog, checks]);
  const selection = useSelection(instances);
  const tabs = [
    { id: "health-checks", label: "Checks", total: checks.length },
    { id: "service-instances", label: "Instances", total: instances.length },
    { id: "lock-sessions", label: "Sessions and locks" },
    ...partTabs("node-tab", tab),
    { id: "history", label: "Changes" },
  ];
  const { id: current, filterLabel } = tabs.find(({ id }) => id === tab) ?? tabs[0];
  return html`
    <${NodeHeadline} name=${name} node=${catalog.Node} checks=${checks} instances=${instances} isFiltered=${isFiltered} />
    <${Columns} sideTitle="Addresses and metadata" side=${html`<${Facts} facts=${listFacts(catalog.Node)} />`}>
      <${Tabs} tabs=${tabs} current=${current} href=${(id) => link("nodes", name, id)}>
        ${filterLabel && html`<${FilterInput} label=${filterLabel} />`}
      <//>
      ${current === "health-checks" && html`<${Checks} checks=${checks} />`}
      ${current === "service-instances" && html`<${InstanceList} instances=${instances} selection=${selection} isOnNode />`}
      ${current === "lock-sessions" && html`<${Sessions} node=${name} />`}
      <${Parts} slot="node-tab" id=${current} node=${name} params=${params} />
      ${current === "history" && html`<div class="scroll" tabindex="0"><${Changes} filter=${path`node=${name}`} /></div>`}
    <//>
    <${SelectionBar} selection=${selection}><${InstanceActions} instances=${selection.items} /><//>`;
}

/** Return the queries for a node. If its name does not fit into a path, they filter the lists of all nodes. */
function useNode(name) {
  const fits = fitsInPath(name);
  const filter = path`filter=${equalsFilter("Node", name)}`;
  const checks = useWatch(fits ? path`health/node/${name}?status-times` : `health/state/any?status-times&${filter}`);
  const catalog = useWatch(fits ? path`catalog/node/${name}` : `internal/ui/nodes?${filter}`, { isSecondary: true });
  if (fits || !catalog.data) return { checks, catalog };
  const [Node] = catalog.data;
  return { checks, catalog: { ...catalog, data: Node ? { Node, Services: Node.Services } : null } };
}

export default function NodePage({ segments: [name, tab], params }) {
  const { checks, catalog } = useNode(name);
  const renderPage = () =>
    catalog.data
      ? html`<${NodeView} name=${name} tab=${tab} catalog=${catalog.data} checks=${checks.data}
          isFiltered=${catalog.isFiltered} params=${params} />`
      : html`
        <${Headline} title=${name} ...${describeMissing(name, "is not in the catalog")} parents=${[["Nodes", link("nodes")]]} />`;
  // Without data, `checks` is what the page waits for. Otherwise, the query with a defect is shown.
  const isCatalogWorse = checks.data !== undefined && !checks.error && (catalog.error || catalog.isFiltered);
  return html`<${Loaded} query=${catalog.data === undefined || isCatalogWorse ? catalog : checks}>${renderPage}<//>`;
}
