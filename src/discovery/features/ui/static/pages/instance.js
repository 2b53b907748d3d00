/** @file Instance: its checks, addresses and metadata. */
import { InstanceActions } from "../actions/instances.js";
import { Checks } from "../components/checks.js";
import { Columns, describeMissing, Facts, Headline, Loaded, Tabs } from "../components/page.js";
import { Parts, partTabs } from "../components/parts.js";
import { Sidecars } from "../components/sidecar.js";
import { hostAndPort } from "../core/format.js";
import { shortReason, statePredicate } from "../core/health.js";
import { html } from "../core/html.js";
import { isProxy, READINESS_TYPE, useDnsAnswer, useInstances } from "../core/instances.js";
import { link } from "../core/router.js";

function listFacts({ node, address, service, tags, role }) {
  const tagged = Object.entries(service.TaggedAddresses ?? {});
  return [
    ["Node", html`<a class="link" href=${link("nodes", node)}>${node}</a>`],
    ["Address", address],
    ...tagged.map(([name, { Address, Port }]) => [`Address ${name}`, hostAndPort(Address, Port)]),
    ["Kind", service.Kind],
    ["Exclusive name", role],
    ["Tags", tags.join(", ")],
    ...Object.entries(service.Meta ?? {}),
  ];
}

/** Return who writes the health of an instance, unless that is the agent of its node. */
function describeWriter({ hasAgent, checks }) {
  const isPod = checks.some((check) => check.Type === READINESS_TYPE);
  return !hasAgent && ` Its node has no agent${isPod ? ": consul-k8s copies the readiness of its pod" : ""}.`;
}

function describeDns(instance, dns) {
  if (!dns?.served) return `Its address is ${instance.address}.`;
  return `DNS ${dns.served.includes(instance) ? "returns" : "does not return"} its address, ${instance.address}.`;
}

/** Return the tab for the sidecars of an instance, or for its own settings as a proxy. */
function listProxyTabs(instance) {
  const { sidecars, state, problem } = instance;
  if (sidecars.length) return [{ id: "proxy", label: "Sidecar", total: sidecars.length, state: problem?.OfSidecar && state }];
  return isProxy(instance) ? [{ id: "proxy", label: "Proxy" }] : [];
}

export default function Instance({ segments: [name, ...rest], params }) {
  const [node, id, tab] = rest[0] === "instances" && rest.length > 2 ? rest.slice(1) : rest;
  const query = useInstances(name);
  const dns = useDnsAnswer(name, query.data ?? []);
  const heading = {
    title: id,
    bold: id,
    parents: [
      ["Services", link("services")],
      [name, link("services", name)],
    ],
  };

  function renderPage(instances) {
    const instance = instances.find((candidate) => candidate.node === node && candidate.id === id);
    const top = html`
      <${Parts} slot="instance-top" name=${name} node=${node} instanceId=${id} instances=${instance ? [instance] : []}
        params=${params} />`;
    if (!instance) return html`<${Headline} ...${heading} ...${describeMissing(id, `is not registered on ${node}`)} />${top}`;
    const tabs = [
      { id: "checks", label: "Checks", total: instance.checks.length },
      ...listProxyTabs(instance),
      ...partTabs("instance-tab"),
    ];
    const wanted = tab === "upstreams" ? "proxy" : tab;
    const current = tabs.some((candidate) => candidate.id === wanted) ? wanted : "checks";
    return html`
      <${Headline} ...${heading} text=" on ${node} ${statePredicate(instance.state, 1)}."
        actions=${html`<${InstanceActions} instances=${[instance]} />`}>
        ${instance.problem?.OfSidecar && `The reason is “${shortReason(instance.problem)}”. `}
        ${describeDns(instance, dns)}
        ${describeWriter(instance)}
      <//>
      <${Columns} sideTitle="Addresses and metadata" side=${html`<${Facts} facts=${listFacts(instance)} />`}>
        ${top}
        <${Tabs} tabs=${tabs} current=${current} href=${(view) => link("services", name, "instances", node, id, view)} />
        ${current === "checks" && html`<${Checks} checks=${instance.checks} />`}
        ${current === "proxy" && html`<${Sidecars} instance=${instance} />`}
        <${Parts} slot="instance-tab" id=${current} name=${name} instance=${instance} params=${params} />
      <//>`;
  }
  return html`<${Loaded} query=${query}>${renderPage}<//>`;
}
