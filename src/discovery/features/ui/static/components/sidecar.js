/** @file Sidecar of an instance: its checks, its upstreams and its configuration. */
import { hostAndPort } from "../core/format.js";
import { statePredicate } from "../core/health.js";
import { html, loadStyle } from "../core/html.js";
import { link, linkIn, route } from "../core/router.js";
import { CheckList } from "./checks.js";
import { Code } from "./dialog.js";

await loadStyle(import.meta.resolve("./sidecar.css"));

const LOOPBACK = "127.0.0.1";

function renderUpstream(upstream) {
  const { DestinationName: name, Datacenter: datacenter, DestinationPeer: peer } = upstream;
  const isQuery = upstream.DestinationType === "prepared_query";
  const href = linkIn(datacenter || route.value.datacenter, "services", name);
  const listener = upstream.LocalBindSocketPath || hostAndPort(upstream.LocalBindAddress || LOOPBACK, upstream.LocalBindPort);
  return html`
    <li>
      ${isQuery || peer || name === "*" ? html`<span>${name}</span>` : html`<a class="link" href=${href}>${name}</a>`}
      <span class="quiet">${isQuery && "prepared query "}${peer ? `of the peer ${peer}` : datacenter && `in ${datacenter}`}</span>
      <code class="end">${listener}</code>
    </li>`;
}

/** Return the registered settings of a proxy as JSON, without the empty ones. */
function formatSettings(settings) {
  const isEmpty = (value) => value === "" || value === null || (typeof value === "object" && !Object.keys(value).length);
  return JSON.stringify(settings, (_, value) => (isEmpty(value) ? undefined : value), 2);
}

/** `checks` are left out if the page already shows them. */
function ProxyDetails({ proxy, checks }) {
  const { Proxy: settings } = proxy.service;
  const target =
    settings.LocalServiceSocketPath || hostAndPort(settings.LocalServiceAddress || LOOPBACK, settings.LocalServicePort);
  const upstreams = settings.Upstreams ?? [];
  const href = link("services", proxy.name, "instances", proxy.node, proxy.id);
  return html`
    <section class="sidecar">
      <p>
        ${checks ? html`<a class="link" href=${href}>${proxy.id}</a>` : proxy.id} ${statePredicate(proxy.state, 1)}. It accepts
        connections on <code>${proxy.address}</code> and passes them to <code>${target}</code>.
      </p>
      ${checks && html`<${CheckList} checks=${checks} />`}
      <h2>Upstreams</h2>
      ${upstreams.length ? html`<ul>${upstreams.map(renderUpstream)}</ul>` : html`<p class="quiet">It has no upstreams.</p>`}
      <h2>Configuration</h2>
      <${Code} text=${formatSettings(settings)} />
    </section>`;
}

/** The sidecars of an instance, or its own settings if it is a proxy. */
export function Sidecars({ instance }) {
  const renderSidecar = (proxy) => html`
    <${ProxyDetails} key=${proxy.key} proxy=${proxy} checks=${proxy.checks.filter((check) => check.ServiceID)} />`;
  return html`
    <div class="scroll" tabindex="0">
      ${instance.sidecars.length ? instance.sidecars.map(renderSidecar) : html`<${ProxyDetails} proxy=${instance} />`}
    </div>`;
}
