/** @file Routing of a service: its discovery chain from the router through the splitters to the resolvers. */
import { Actions, rule } from "../../ui/static/components/actions.js";
import { ErrorNotice, Loaded } from "../../ui/static/components/page.js";
import { path, usePoll, useWatch } from "../../ui/static/core/api.js";
import { count } from "../../ui/static/core/format.js";
import { html, loadStyle } from "../../ui/static/core/html.js";
import { link, navigate, withParams } from "../../ui/static/core/router.js";
import { Target, useTargetHealth } from "./routing/targets.js";
import { describeEffects, listConditions } from "./routing/words.js";

await loadStyle(import.meta.resolve("./routing.css"));

/** Return the service of a router or splitter, whose name ends with namespace and partition. */
const serviceOf = (node) => node.Name.replace(/\.default\.default$/, "");

const EntryLink = ({ kind, name, children }) => html`<a class="link" href=${link("config", kind, name)}>${children}</a>`;

/** `requested` is the service that the route names, if no splitter follows. */
function Resolver({ chain, health, node: { Resolver: resolver, LoadBalancer }, requested }) {
  const target = chain.Targets[resolver.Target];
  const renderTarget = (id, prefix) => html`<${Target} target=${chain.Targets[id]} health=${health.get(id)} prefix=${prefix} />`;
  const renderSource = (name) => html`<${EntryLink} kind="service-resolver" name=${name}>Resolver of ${name}<//>`;
  const isRedirected = requested && requested !== target.Service;
  return html`
    <div class="resolver">
      ${renderTarget(resolver.Target, isRedirected && `${requested} redirects to`)}
      ${resolver.Failover?.Targets.map((id, position) => renderTarget(id, position ? "then to" : "fails over to"))}
      <div class="sources">
        ${isRedirected && renderSource(requested)}${!resolver.Default && renderSource(target.Service)}
        ${LoadBalancer?.Policy && html`<span class="quiet">${LoadBalancer.Policy}</span>`}
      </div>
    </div>`;
}

function Branches({ node, requested, ...shared }) {
  if (!node.Splits) {
    return html`
      <div class="branch"><div class="share whole" /><${Resolver} node=${node} requested=${requested} ...${shared} /></div>`;
  }
  const name = serviceOf(node);
  const renderSplit = ({ Weight, NextNode, Definition }, position) => html`
    <div class="branch">
      <div class="share">
        <b>${Weight} %</b>
        <div class="log" style=${{ "--share": `${Weight}%` }} />
        <div class="quiet">${describeEffects(Definition)}</div>
        ${!position && html`<${EntryLink} kind="service-splitter" name=${name}>Splitter of ${name}<//>`}
      </div>
      <${Resolver} node=${shared.chain.Nodes[NextNode]} ...${shared} />
    </div>`;
  return node.Splits.map(renderSplit);
}

function Route({ definition, next, isFirst, ...shared }) {
  const conditions = listConditions(definition);
  const requested = definition.Destination?.Service || shared.chain.ServiceName;
  return html`
    <li>
      <div class="match">
        ${conditions.map((condition, position) => html`<div>${position ? "and" : "If the"} ${condition}</div>`)}
        ${!conditions.length && (isFirst ? "All traffic" : "All other requests")}
        <div class="quiet">${describeEffects(definition.Destination)}</div>
      </div>
      <div><${Branches} node=${shared.chain.Nodes[next]} requested=${requested} ...${shared} /></div>
    </li>`;
}

function Summary({ chain, health }) {
  const total = Object.keys(chain.Targets).length;
  const empty = [...health.values()].filter((counts) => counts.healthy === 0).length;
  return html`
    <p>
      ${empty > 0 && html`<b class="critical">${count(empty, "target has", "targets have")} no healthy instance. </b>`}
      Proxies send ${chain.Protocol} traffic for ${chain.ServiceName} to ${count(total, "target")}.
      ${chain.Nodes[chain.StartNode].Routes && " The first route that matches applies."}
    </p>`;
}

function Chain({ chain }) {
  const health = useTargetHealth(chain);
  const routes = chain.Nodes[chain.StartNode].Routes ?? [{ Definition: {}, NextNode: chain.StartNode }];
  const renderRoute = ({ Definition, NextNode }, position) => html`
    <${Route} definition=${Definition} next=${NextNode} isFirst=${!position} chain=${chain} health=${health} />`;
  return html`
    <${Summary} chain=${chain} health=${health} />
    <div class="stages quiet" aria-hidden="true"><span>Router</span><span>Splitter</span><span>Resolver</span></div>
    <ol aria-label="Routes">${routes.map(renderRoute)}</ol>`;
}

function ServiceEntries({ name }) {
  const query = usePoll(path`config-entries?name=${name}`);
  const entries = (query.data ?? []).toSorted((a, b) => a.Kind.localeCompare(b.Kind));
  const create = { label: "New entry", run: () => navigate(withParams({ name }, link("config", "create"))) };
  return html`
    <${ErrorNotice} query=${query} />
    <div class="own-entries">
      ${entries.length > 0 && html`<span class="quiet">Entries</span>`}
      ${entries.map(({ Kind, Name }) => html`<${EntryLink} kind=${Kind} name=${Name}>${Kind}<//>`)}
      <${Actions} actions=${[create]} needs=${[rule("service", name)]} />
    </div>`;
}

export default function Routing({ name }) {
  const renderChain = ({ Chain: chain }) =>
    chain.Default
      ? html`<p>${name} has default routing: proxies send all ${chain.Protocol} traffic to its healthy instances.</p>`
      : html`<${Chain} chain=${chain} />`;
  return html`
    <div class="routing scroll" tabindex="0">
      <${Loaded} query=${useWatch(path`discovery-chain/${name}`, { isSecondary: true })} isPart>${renderChain}<//>
      <${ServiceEntries} name=${name} />
    </div>`;
}
