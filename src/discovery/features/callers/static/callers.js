/** @file The tab Callers of a service, and the tab Uses of a node. Both begin with the period and with the missing data. */
import { List } from "../../ui/static/components/list.js";
import { Empty, Loaded, useNow } from "../../ui/static/components/page.js";
import { Off } from "../../ui/static/components/parts.js";
import { path, read, useLoad } from "../../ui/static/core/api.js";
import { duration, number } from "../../ui/static/core/format.js";
import { filterRows } from "../../ui/static/core/filter.js";
import { html, loadStyle, useMemo } from "../../ui/static/core/html.js";
import { linkIn } from "../../ui/static/core/router.js";
import { Coverage, inDatacenter } from "./coverage.js";

await loadStyle(import.meta.resolve("./callers.css"));

const PAUSE_MS = 10_000;
const WAYS = { dns: "DNS", http: "HTTP", watch: "Watch", query: "Prepared query", upstream: "Upstream" };

/** Return the name and the link of the machine that has asked. */
function describeCaller({ Node, NodeDatacenter, Address, AddressNode }) {
  const node = Address ? AddressNode : Node;
  const href = node && linkIn(NodeDatacenter, "nodes", node, "uses");
  return { name: (node || (Address === "*" ? "Other addresses" : Address)) + inDatacenter(NodeDatacenter), href };
}

/** Return the same for the service. That of a peer has no page. */
function describeService({ Service, Datacenter, Peer }) {
  if (Peer) return { name: `${Service} of the peer ${Peer}` };
  const href = linkIn(Datacenter, "services", Service, "callers");
  return { name: Service + inDatacenter(Datacenter), href };
}

function describeWay({ Via, Detail, Tag, Address, AddressNode, Node, Peer, Datacenter }, isOnNode) {
  const way = (WAYS[Via] ?? Via) + (Detail && `${Via === "upstream" ? " of" : ""} ${Detail}`);
  const source = Address && (isOnNode ? `from ${AddressNode || Address} at the agent ${Node}` : `at the agent ${Node}`);
  const place = Peer ? ` of the peer ${Peer}` : inDatacenter(Datacenter);
  return [way, !isOnNode && place && `service${place}`, Tag && `tag ${Tag}`, source].filter(Boolean).join(", ");
}

/** Return the rows of the list: open watches and streams first, and then by the time of the last lookup. */
function toItems(callers, isOnNode) {
  function toItem(caller) {
    const { Count, First, Last, Open, TokenDescription, ...identity } = caller;
    const { name, href } = (isOnNode ? describeService : describeCaller)(caller);
    const [way, token] = [describeWay(caller, isOnNode), TokenDescription || caller.AccessorID];
    const searched = { id: name, address: caller.Address, tags: caller.Tag.split(","), meta: [way, token, caller.AccessorID] };
    return { key: JSON.stringify(identity), caller, href, way, token, ...searched };
  }
  return callers.toSorted((a, b) => b.Open - a.Open || b.Last.localeCompare(a.Last)).map(toItem);
}

function LastUse({ caller: { Open, Last } }) {
  const time = useNow();
  const text = Open ? "open now" : `${duration(time - Date.parse(Last))} ago`;
  return html`<time class="last cut" datetime=${Last} title=${Last}>${text}</time>`;
}

function Answer({ answer, isOnNode, filter }) {
  const items = useMemo(() => toItems(answer.Callers, isOnNode), [answer, isOnNode]);
  const matches = useMemo(() => filterRows(items, filter), [items, filter]);
  const hasTokens = items.some(({ token }) => token);
  const headings = { name: isOnNode ? "Service" : "Caller", way: "How", ...(hasTokens && { token: "Token" }) };
  const renderRow = ({ id, href, way, token, caller }) => html`
    ${href ? html`<a class="name cut" href=${href}>${id}</a>` : html`<span class="name cut">${id}</span>`}
    <span class="way cut" title=${way}>${way}</span>
    ${hasTokens && html`<span class="token cut quiet" title="${caller.TokenDescription} ${caller.AccessorID}">${token}</span>`}
    <span class="lookups cut quiet">${number(caller.Count)}</span>
    <${LastUse} caller=${caller} />`;
  return html`
    <${Coverage} answer=${answer} />
    <${List} items=${matches} label=${isOnNode ? "Services in use" : "Callers"} kind="callers plain" view=${filter}
      headings=${{ ...headings, lookups: "Lookups", last: "Last" }} renderRow=${renderRow}>
      <${Empty} text=${items.length ? "No row matches the filter." : "No lookup was recorded in this period."} />
    <//>`;
}

/** The callers of the service `name`, or the lookups of `node`. */
export default function Callers({ name, node, params }) {
  const target = node ? path`callers?node=${node}` : path`callers?service=${name}`;
  const load = (signal) => read(target, signal).catch((error) => (error.status === 404 ? null : Promise.reject(error)));
  const renderAnswer = (answer) =>
    answer
      ? html`<${Answer} answer=${answer} isOnNode=${Boolean(node)} filter=${params.get("filter")} />`
      : html`<${Off} text="Callers are not recorded. Add to all agents:" setting="callers { enabled = true }" />`;
  return html`<${Loaded} query=${useLoad(target, load, PAUSE_MS)} isPart>${renderAnswer}<//>`;
}
