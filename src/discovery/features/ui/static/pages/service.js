/** @file Service: its instances, and what clients receive. */
import { InstanceActions } from "../actions/instances.js";
import { SelectionBar } from "../components/actions.js";
import { Changes } from "../components/changes.js";
import { InstanceList } from "../components/instance-list.js";
import { List, useSelection } from "../components/list.js";
import { Columns, describeMissing, Empty, Facts, FilterInput, Headline, Loaded, Tabs } from "../components/page.js";
import { Parts, partTabs } from "../components/parts.js";
import { path } from "../core/api.js";
import { filterRows, toTerm } from "../core/filter.js";
import { count, listNames, number, unique } from "../core/format.js";
import { PROBLEMS, shortReason, statePredicate } from "../core/health.js";
import { agent, html, useMemo } from "../core/html.js";
import { isHealthy, useDnsAnswer, useInstances } from "../core/instances.js";
import { link, route, withParams } from "../core/router.js";

const MAX_VALUES = 4;

function describeState(instances, affected, noun) {
  const total = instances.length;
  if (total === 1) return `: the only ${noun} ${statePredicate(instances[0].state, 1)}.`;
  const holder = instances.find(({ role }) => role === "holder");
  if (holder && !affected.length) return `: ${holder.id} on ${holder.node} holds the name.`;
  if (!affected.length) return `: all ${number(total)} ${noun}s are passing.`;
  return `: ${number(affected.length)} of ${number(total)} ${noun}s ${statePredicate(affected[0].state, affected.length)}.`;
}

function describeDns(instances, { Returned, Instances, Obstacles }) {
  const share = `DNS returns ${Returned ? number(Returned) : "none"} of ${count(Instances, "instance")}`;
  const healthy = instances.filter(isHealthy).length;
  if (Returned > healthy) return `${share}, because the service is below its panic threshold.`;
  // The page already shows the failed checks.
  const obstacle = Obstacles.find(({ Cause }) => !/-(check|failed|maintenance)$|^(standby|claimant)$/.test(Cause));
  return obstacle ? `${share}: ${obstacle.Reason}.` : `${share}.`;
}

/** Return what callers in the mesh get, if failed sidecars make that less. */
function describeMeshClients(instances) {
  const healthy = instances.filter(isHealthy);
  const reachable = healthy.filter(({ sidecars }) => sidecars.some(isHealthy));
  const hasFailedSidecar = healthy.some(({ sidecars }) => !sidecars.every(isHealthy));
  return hasFailedSidecar && ` Callers in the mesh reach ${number(reachable.length)}.`;
}

function DashboardLink({ name }) {
  const href = agent.serviceDashboard
    .replace(/{{\s*Service\.Name\s*}}/g, encodeURIComponent(name))
    .replace(/{{\s*Service\.(Namespace|Partition)\s*}}/g, "default")
    .replace(/{{\s*Datacenter\s*}}/g, encodeURIComponent(route.value.datacenter));
  return href && html`<a href=${href} target="_blank" rel="noreferrer">Open dashboard</a>`;
}

function ServiceHeadline({ name, instances, dns, isFiltered }) {
  const worst = PROBLEMS.find((state) => instances.some((instance) => instance.state === state));
  const affected = instances.filter((instance) => instance.state === worst);
  const reasons = unique(affected.map((instance) => shortReason(instance.problem)));
  const headline = instances.length
    ? { bold: name, text: describeState(instances, affected, isFiltered ? "visible instance" : "instance") }
    : describeMissing(name, "has no instances");
  return html`
    <${Headline} title=${name} ...${headline} parents=${[["Services", link("services")]]}>
      ${reasons.length === 1 && `The reason is “${reasons[0]}”. `}
      ${dns && describeDns(instances, dns)}${describeMeshClients(instances)} <${DashboardLink} name=${name} />
    <//>`;
}

/** Return each value of `field` ("tags" or "meta") with the instances that have it, the most frequent first. */
function listLabels(instances, field) {
  const pairs = instances.flatMap((instance) => unique(instance[field]).map((text) => ({ text, instance })));
  const labels = [...Map.groupBy(pairs, (pair) => pair.text)].map(([text, group]) => ({
    key: toTerm(field === "tags" ? "tag" : "meta", text),
    text,
    ids: group.map(({ instance }) => instance.id),
    healthy: group.filter(({ instance }) => isHealthy(instance)).length,
  }));
  return labels.sort((a, b) => b.ids.length - a.ids.length);
}

const describeUse = ({ ids, healthy }) =>
  `on ${ids.length === 1 ? ids[0] : count(ids.length, "instance")}, ${number(healthy)} healthy`;

/** Return the labels that all instances share, and then the most frequent ones that differ. */
function renderLabels(instances, field) {
  const labels = listLabels(instances, field);
  if (!labels.length) return null;
  const shared = labels.filter((label) => label.ids.length === instances.length).map((label) => label.text);
  const differing = labels.slice(shared.length);
  const renderLabel = (text, remark) => html`<div class="label">${text}<div class="quiet">${remark}</div></div>`;
  return html`
    ${shared.length > 0 && renderLabel(listNames(shared, MAX_VALUES), "on all instances")}
    ${differing.slice(0, MAX_VALUES).map((label) => renderLabel(label.text, describeUse(label)))}
    ${differing.length > MAX_VALUES && `and ${number(differing.length - MAX_VALUES)} more`}`;
}

function ClientFacts({ name, instances, dns }) {
  const served = dns?.served ?? [];
  const remote = route.value.datacenter === agent.datacenter ? "" : route.value.datacenter;
  const addresses = count(unique(served.map((instance) => instance.host)).length, "address", "addresses");
  const ports = listNames(unique(served.map(({ service }) => service.Port).filter(Boolean)));
  const weights = instances.map(({ service: { Weights } }) => {
    const [passing, warning] = [Weights?.Passing ?? 1, Weights?.Warning ?? 1];
    return passing === warning ? `${passing}` : `${passing} (changes to ${warning} if a check warns)`;
  });
  const holder = instances.find(({ role }) => role === "holder");
  const overrides = instances.filter(({ override }) => override);
  const renderOverride = ({ id, node, override }) =>
    html`<div class="label">${id} on ${node}<div class="quiet">${override}</div></div>`;
  const renderSplit = ({ Summary, Impact }) => html`<div class="label ${Impact ? "critical" : ""}">${Summary}</div>`;
  const facts = [
    [
      "DNS",
      html`<code>${name}.service.${remote && `${remote}.`}${agent.domain}</code>`,
      dns?.served && `gives ${addresses}${ports && `, port ${ports}`}`,
    ],
    ["HTTP", html`<code>${path`/v1/health/service/${name}?passing`}${remote && `&dc=${remote}`}</code>`],
    ["Exclusive name", holder && `Held by ${holder.id} on ${holder.node}`],
    ["Splits", dns?.Splits?.map(renderSplit)],
    ["Overrides", overrides.length > 0 && overrides.map(renderOverride)],
    ["Tags", renderLabels(instances, "tags")],
    ["Metadata", renderLabels(instances, "meta")],
    ["Instance weight", listNames(unique(weights))],
  ];
  return html`<${Facts} facts=${facts} />`;
}

function LabelList({ name, instances }) {
  const labels = [...listLabels(instances, "tags"), ...listLabels(instances, "meta")];
  const renderRow = (label) => html`
    <a class="name cut" href=${withParams({ filter: label.key }, link("services", name))}>${label.text}</a>
    <span class="quiet">${label.key.startsWith("tag:") ? "Tag" : "Metadata"}</span>
    <span class="cut quiet">${describeUse(label)}</span>`;
  return html`
    <${List} items=${labels} label="Tags and metadata" kind="plain" renderRow=${renderRow}
      headings=${{ name: "Value", kind: "Kind", use: "Use" }}>
      <${Empty} text="No instance has tags or metadata." />
    <//>`;
}

function ServiceView({ name, tab, instances, hasProxies, isFiltered, params }) {
  const dns = useDnsAnswer(name, instances);
  // A name without instances may still have routes and intentions.
  const mayBeInMesh = hasProxies || !instances.length || instances.some(({ service }) => service.Kind);
  const filter = params.get("filter");
  const matches = useMemo(() => filterRows(instances, filter), [instances, filter]);
  const selection = useSelection(matches);
  const tabs = [
    { id: "instances", label: "Instances", total: instances.length, filterLabel: "Filter by node, tag or metadata" },
    { id: "tags", label: "Tags and metadata" },
    ...partTabs("service-tab", tab).filter(({ id, needsProxy }) => mayBeInMesh || !needsProxy || id === tab),
    { id: "history", label: "Changes" },
  ];
  const { id: current, filterLabel } = tabs.find(({ id }) => id === tab) ?? tabs[0];
  return html`
    <${ServiceHeadline} name=${name} instances=${instances} dns=${dns} isFiltered=${isFiltered} />
    <${Columns} sideTitle="What clients get" side=${html`<${ClientFacts} name=${name} instances=${instances} dns=${dns} />`}>
      <${Parts} slot="service-top" name=${name} instances=${instances} params=${params} />
      <${Tabs} tabs=${tabs} current=${current} href=${(id) => link("services", name, id)}>
        ${filterLabel && html`<${FilterInput} label=${filterLabel} />`}
      <//>
      ${current === "instances" && html`<${InstanceList} instances=${matches} selection=${selection} view=${filter} />`}
      ${current === "tags" && html`<${LabelList} name=${name} instances=${instances} />`}
      <${Parts} slot="service-tab" id=${current} name=${name} instances=${instances} params=${params} />
      ${current === "history" && html`<div class="scroll" tabindex="0"><${Changes} filter=${path`service=${name}`} /></div>`}
    <//>
    <${SelectionBar} selection=${selection}><${InstanceActions} instances=${selection.items} /><//>`;
}

export default function Service({ segments: [name, tab], params }) {
  const query = useInstances(name);
  const renderPage = (instances) => html`
    <${ServiceView} name=${name} tab=${tab} instances=${instances} hasProxies=${query.hasProxies}
      isFiltered=${query.isFiltered} params=${params} />`;
  return html`<${Loaded} query=${query}>${renderPage}<//>`;
}
