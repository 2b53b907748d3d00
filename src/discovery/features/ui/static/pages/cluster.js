/** @file Cluster: which server leads, and how many may still fail. */
import { Status } from "../cluster/status.js";
import { Changes } from "../components/changes.js";
import { List } from "../components/list.js";
import { Columns, Empty, Headline, Lazy, Loaded, Shape, Tabs } from "../components/page.js";
import { Parts, partTabs } from "../components/parts.js";
import { Sessions } from "../components/sessions.js";
import { read, useLoad, usePoll } from "../core/api.js";
import { describeRelease, MEMBER_STATES, readCluster } from "../core/cluster.js";
import { clockTime, count, hostAndPort, number } from "../core/format.js";
import { compareStates } from "../core/health.js";
import { html, loadStyle } from "../core/html.js";
import { link } from "../core/router.js";

await loadStyle(import.meta.resolve("../cluster/cluster.css"));

function ClusterHeadline({ leader, servers: allServers, voters, quorum, tolerance, lastContact, ...known }) {
  const servers = count(voters.length, "server");
  if (!known.hasConfiguration || (!leader && !known.isLeaderless)) {
    return html`
      <${Headline} title="Cluster" bold=${known.hasConfiguration ? "The leader is not responding." : "No server is responding."}>
        The state of the cluster is unknown, and writes may fail. The list shows what gossip knows about the servers.
      <//>`;
  }
  if (!leader) {
    const answering = voters.filter((server) => server.answers).length;
    const share = `${answering < quorum ? "" : "At most "}${answering} of ${servers}`;
    return html`
      <${Headline} title="Cluster" bold="The cluster has no leader"
        text=${lastContact ? ` since ${clockTime(lastContact)}.` : "."}>
        ${voters.length > 0 && `${share} ${answering === 1 ? "is" : "are"} reachable, and quorum requires ${quorum}. `}
        Nothing can be written. Stale reads and DNS continue with the last known data.
      <//>`;
  }
  const spare = ["No server", "One more server"][tolerance] ?? `${tolerance} more servers`;
  return html`
    <${Headline} title="Cluster" bold="${leader.id} leads." text=" ${spare} can fail without losing quorum.">
      Writes need ${quorum} of ${servers}${allServers.length > voters.length && " with a vote"}.
    <//>`;
}

function Members({ members, hasAllMembers }) {
  const toRow = (member) => ({
    ...member,
    key: member.Name,
    state: MEMBER_STATES[member.Status] === "failed" ? "critical" : "passing",
  });
  const items = members.map(toRow).sort((a, b) => compareStates(a, b) || a.key.localeCompare(b.key));
  const renderRow = ({ key, node, state, Status, Addr, Port, Tags }) => html`
    <${Shape} state=${state} />
    <a class="name cut" href=${link("nodes", node)}>${key}</a>
    <span class=${state === "critical" ? state : "quiet"}>
      ${Tags.role === "consul" ? "Server" : "Client"}, ${MEMBER_STATES[Status]}
    </span>
    <span class="cut quiet">${hostAndPort(Addr, Port)}, ${describeRelease(Tags)}</span>`;
  const remark = "For other datacenters, this list has only servers. The Nodes page shows the clients too.";
  return html`
    ${!hasAllMembers && html`<${Empty} text=${remark} />`}
    <${List} items=${items} label="Members" kind="plain" renderRow=${renderRow}
      headings=${{ shape: "", name: "Member", state: "State", address: "Address and version" }} />`;
}

/** Return one row for each key of each pool. The keyring endpoint fails without encryption. */
async function readGossipKeys(signal) {
  const { Stats } = await read("agent/self", signal);
  const pools = Stats.serf_lan.encrypted === "true" ? await read("operator/keyring", signal) : [];
  return pools.flatMap((pool) => {
    const name = pool.WAN ? "WAN" : pool.Datacenter;
    // The first characters distinguish the keys without revealing them.
    return Object.entries(pool.Keys).map(([secret, members], position) => ({
      key: `${name} ${position}`,
      id: `${secret.slice(0, 4)}…`,
      use: `${name}: on ${number(members)} of ${count(pool.NumNodes, "member")}${pool.PrimaryKeys?.[secret] ? ", primary" : ""}`,
    }));
  });
}

function GossipKeys() {
  const renderRow = ({ id, use }) => html`<code class="name">${id}</code><span class="cut quiet">${use}</span>`;
  const renderList = (items) => html`
    <${List} items=${items} label="Gossip keys" kind="plain" renderRow=${renderRow}
      headings=${{ name: "Key", use: "Use" }}>
      <${Empty} text="Gossip is not encrypted. Create a key for the “encrypt” setting:" command="discovery keygen" />
    <//>`;
  // Listing the keys queries all members, so it is not repeated.
  return html`<${Loaded} query=${useLoad("keyring", readGossipKeys)} isPart>${renderList}<//>`;
}

export default function Cluster({ segments: [tab], params }) {
  function renderPage(cluster) {
    // A part may name the gossip tag by which the servers announce that its feature is in use.
    const isInUse = ({ id, gossipTag }) => !gossipTag || id === tab || cluster.members.some(({ Tags }) => Tags[gossipTag]);
    const tabs = [
      { id: "server-status", label: "Servers", total: cluster.servers.length },
      { id: "charts", label: "Charts" },
      ...partTabs("cluster-tab").filter(isInUse),
      { id: "members", label: "Members", total: cluster.hasAllMembers ? cluster.members.length : undefined },
      { id: "sessions", label: "Sessions" },
      { id: "gossip-keys", label: "Gossip keys" },
    ];
    const current = tabs.some(({ id }) => id === tab) ? tab : "server-status";
    return html`
      <${ClusterHeadline} ...${cluster} />
      <${Columns} sideTitle="What changed" side=${html`<${Changes} filter="kind=node&kind=service&kind=check" />`}>
        <${Tabs} tabs=${tabs} current=${current} href=${(id) => link("overview", id)} />
        ${current === "server-status" && html`<${Status} cluster=${cluster} />`}
        ${current === "charts" && html`<${Lazy} feature="ui" module="cluster/charts.js" props=${{ params }} isPart />`}
        <${Parts} slot="cluster-tab" id=${current} cluster=${cluster} params=${params} />
        ${current === "members" && html`<${Members} ...${cluster} />`}
        ${current === "sessions" && html`<${Sessions} />`}
        ${current === "gossip-keys" && html`<${GossipKeys} />`}
      <//>`;
  }
  return html`<${Loaded} query=${usePoll("cluster", readCluster)}>${renderPage}<//>`;
}
