/** @file Servers drawn by zone, with what the failure of each zone would stop. */
import { Shape } from "../components/page.js";
import { listNames } from "../core/format.js";
import { classes, html } from "../core/html.js";
import { link } from "../core/router.js";
import { listZones } from "./survival.js";

const MAIN_GROUP = "all writes";

function describeSurvival(zones) {
  const named = zones.filter((zone) => zone.name);
  const needed = named.filter((zone) => zone.stopped.length).map((zone) => zone.name);
  if (!needed.length) return "Any one zone can fail without losing quorum.";
  if (needed.length === named.length) return "No zone can fail without losing quorum.";
  return `Any one zone except ${listNames(needed)} can fail without losing quorum.`;
}

function describeFailure({ stopped }) {
  const names = stopped.map(({ name }) => name);
  if (!names.length) return "May fail";
  return `Its failure stops ${names.includes(MAIN_GROUP) ? MAIN_GROUP : listNames(names, 2)}`;
}

function renderServer({ key, id, state, isLeader, isVoter }) {
  const role = isLeader ? "leads" : !isVoter && "no vote";
  return html`
    <li key=${key} class=${classes(isLeader && "leader", !isVoter && "non-voter", state)}>
      ${state !== "passing" && html`<${Shape} state=${state} />`}
      <a class="cut" href=${link("nodes", id)}>${id}</a>
      ${role && html`<span class="quiet">${role}</span>`}
    </li>`;
}

/** `otherGroups` are the Raft groups of features. While they are unknown, nothing is claimed about failures. */
export function Zones({ cluster, reports, otherGroups }) {
  const findZone = ({ key }) => reports.find((report) => report.ID === key)?.Zone ?? "";
  const servers = cluster.servers.map((server) => ({ ...server, zone: findZone(server) }));
  servers.sort((a, b) => a.id.localeCompare(b.id));
  if (!servers.some((server) => server.zone)) {
    return html`<p class="quiet">The servers have no zones. Set them with <code>node_meta { zone = "a" }</code></p>`;
  }
  const voters = cluster.voters.map(({ key, state }) => ({ id: key, isHealthy: state === "passing" }));
  const groups = [{ name: MAIN_GROUP, voters }, ...(otherGroups ?? [])];
  const zones = listZones(servers, groups);
  // A voter without a zone may be in any of them.
  const hasVote = ({ key }) => groups.some((group) => group.voters.some(({ id }) => id === key));
  const unplaced = servers.filter((server) => !server.zone && hasVote(server)).map(({ id }) => id);
  const isKnown = cluster.leader && otherGroups && !unplaced.length;
  const verdict = unplaced.length
    ? `Without a zone for ${listNames(unplaced)}, it is unknown which zones may fail.`
    : isKnown && describeSurvival(zones);
  const renderZone = (zone) => html`
    <div key=${zone.name} class="zone">
      <b class="cut">${zone.name || "No zone"}</b>
      <ul>${zone.servers.map(renderServer)}</ul>
      ${isKnown && zone.name && html`<span class=${zone.stopped.length ? "" : "quiet"}>${describeFailure(zone)}</span>`}
    </div>`;
  return html`${verdict && html`<p>${verdict}</p>`}<div class="zones">${zones.map(renderZone)}</div>`;
}
