/** @file Servers with their log positions, or advice while they have no leader. */
import { cli, confirmAction, shell } from "../actions/confirm.js";
import { path, send } from "../core/api.js";
import { MEMBER_STATES } from "../core/cluster.js";
import { count, number } from "../core/format.js";
import { compareStates } from "../core/health.js";
import { html } from "../core/html.js";
import { link } from "../core/router.js";
import { Actions, rule } from "./actions.js";
import { List } from "./list.js";
import { Empty, Shape } from "./page.js";

function transferLeadership({ key, id }) {
  const command = cli("operator raft transfer-leader", shell`-id ${key}`);
  confirmAction({
    title: `Make ${id} the leader?`,
    text: "Writes wait briefly during the transfer.",
    verb: "Transfer leadership",
    steps: () => [{ command, run: () => send("POST", path`operator/raft/transfer-leader?id=${key}`) }],
  });
}

function describeRole(server, leader) {
  if (!server.answers) return "Unreachable";
  // Gossip detects a failure later than Raft loses its leader.
  if (!leader) return "No failure seen";
  if (!server.isVoter) return server.isReadReplica ? "Read replica" : "Non-voter";
  return server.isLeader ? "Leader" : "Follower";
}

function LogPosition({ server: { index = 0, state, isLeader }, leaderIndex }) {
  const behind = leaderIndex - index;
  const known = behind > 0 ? `${count(behind, "entry", "entries")} behind` : state === "passing" ? "in sync" : "not healthy";
  // A new leader has no index for a server that has not responded to it.
  const text = index ? known : "position unknown";
  return html`
    <div class="log ${isLeader ? "leader" : state}" style=${{ "--share": `${(100 * index) / leaderIndex}%` }} />
    <span class="position cut ${state === "warning" ? state : "quiet"}">${isLeader ? `index ${number(index)}` : text}</span>`;
}

function renderRow(server, leader) {
  const canLead = leader && server.answers && server.isVoter && !server.isLeader;
  const actions = [{ label: "Make leader", run: () => transferLeadership(server) }];
  return html`
    <${Shape} state=${server.state} />
    <a class="name cut bold" href=${link("nodes", server.id)}>${server.id}</a>
    <span class=${server.answers ? "" : "critical"}>${describeRole(server, leader)}</span>
    <div class="address quiet"><div class="cut">${server.address}</div><div class="cut">${server.release}</div></div>
    ${leader && html`<${LogPosition} server=${server} leaderIndex=${leader.index} />`}
    ${canLead && html`<${Actions} actions=${actions} needs=${[rule("operator")]} />`}`;
}

function RecoveryAdvice({ voters, quorum, hasConfiguration }) {
  if (!hasConfiguration) {
    const text = "Check that the servers are running and that this agent can reach them. On a server, run:";
    return html`<${Empty} text=${text} command="discovery doctor" />`;
  }
  if (!voters.length) return html`<${Empty} text="Start and join as many servers as bootstrap_expect names." />`;
  const silent = voters.filter((server) => !server.answers);
  const needed = quorum - (voters.length - silent.length);
  if (needed <= 0) {
    const text = "A failed server can take half a minute to show here. If there is still no leader then, check the servers:";
    return html`<${Empty} text=${text} command="discovery doctor" />`;
  }
  const text = `Bring ${needed} of the ${silent.length} back, and the cluster recovers automatically.`;
  return html`<${Empty} text="${text} If their disks are lost, this may lose writes:" command="discovery operator recover -h" />`;
}

function Numbers({ servers, members, hasAllMembers }) {
  const states = members.map((member) => MEMBER_STATES[member.Status]).filter((state) => state !== "left");
  const alive = states.filter((state) => state === "alive").length;
  return html`
    <div class="numbers quiet">
      <div><b>${servers.filter((server) => server.state === "passing").length} of ${servers.length}</b> servers healthy</div>
      ${hasAllMembers && html`<div><b>${number(alive)} of ${number(states.length)}</b> members alive</div>`}
    </div>`;
}

export function Servers({ cluster }) {
  const items = cluster.servers.toSorted((a, b) => b.isLeader - a.isLeader || compareStates(a, b) || a.id.localeCompare(b.id));
  return html`
    <${List} items=${items} label="Servers" kind="server" renderRow=${(server) => renderRow(server, cluster.leader)}
      headings=${{ shape: "", name: "Server", role: "Role", address: "Address", position: cluster.leader && "Log" }} />
    <${cluster.leader && cluster.hasConfiguration ? Numbers : RecoveryAdvice} ...${cluster} />`;
}
