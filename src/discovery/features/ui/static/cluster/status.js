/** @file The tab Servers: the servers, their zones, their certificates, and what features report about them. */
import { Loaded } from "../components/page.js";
import { Parts, partTabs } from "../components/parts.js";
import { Servers } from "../components/servers.js";
import { read, useLoad } from "../core/api.js";
import { listNames } from "../core/format.js";
import { html, useState } from "../core/html.js";
import { Certificates } from "./certificates.js";
import { Comparison } from "./comparison.js";
import { Fact } from "./fact.js";
import { Load } from "./load.js";
import { Replication } from "./replication.js";
import { Zones } from "./zones.js";

const TARGET = "internal/ui/servers";
const PAUSE_MS = 10_000;

export function Status({ cluster }) {
  // Reports from before an election are not shown next to the current state.
  const query = useLoad(`${TARGET} ${cluster.leader?.key}`, (signal) => read(TARGET, signal), PAUSE_MS);
  // The part in the slot `cluster-groups` reports the Raft groups of its feature (see survival.js).
  const [otherGroups, setOtherGroups] = useState(partTabs("cluster-groups").length ? undefined : []);
  function renderReports({ Servers: reports }) {
    const missing = reports.filter((report) => !report.HasReplied).map((report) => report.Name);
    return html`
      <${Load} reports=${reports} members=${cluster.members} />
      <${Fact} title="Zones"><${Zones} cluster=${cluster} reports=${reports} otherGroups=${otherGroups} /><//>
      <${Comparison} reports=${reports} />
      <${Replication} reports=${reports} />
      <${Parts} slot="cluster-groups" cluster=${cluster} onGroups=${setOtherGroups} />
      <${Parts} slot="cluster-fact" cluster=${cluster} reports=${reports} />
      <${Fact} title="Certificates"><${Certificates} reports=${reports} /><//>
      ${missing.length > 0 && html`<p class="warning">Data is missing because ${listNames(missing)} did not respond.</p>`}`;
  }
  return html`
    <div class="scroll cluster-body" tabindex="0">
      <${Servers} cluster=${cluster} />
      <${Loaded} query=${query} isPart>${renderReports}<//>
    </div>`;
}
