/** @file The peers with their state, the last contact and the shared services, on the page Cluster. */
import { Fact, Statement } from "../../ui/static/cluster/fact.js";
import { Loaded } from "../../ui/static/components/page.js";
import { now, read, useLoad } from "../../ui/static/core/api.js";
import { atTime, capitalize, duration, listNames } from "../../ui/static/core/format.js";
import { html } from "../../ui/static/core/html.js";

const PAUSE_MS = 10_000;
const MAX_NAMES = 20;
const STATES = {
  ACTIVE: "is connected",
  FAILING: "is not connected, so its instances may be out of date",
  TERMINATED: "has deleted the peering",
};

const describeServices = (verb, names) => `${verb}: ${listNames(names ?? [], MAX_NAMES) || "none"}.`;

function renderPeer({ Name, State, LastContact, Error: reason, StreamStatus }) {
  const state = State === "FAILING" ? "critical" : reason || State === "TERMINATED" ? "warning" : "passing";
  const sentences = [
    `${STATES[State] ?? "has not connected yet"}.`,
    LastContact && `Last contact${atTime(LastContact)}, ${duration(now() - Date.parse(LastContact))} ago.`,
    reason && `${capitalize(reason)}.`,
    describeServices("Imported", StreamStatus?.ImportedServices),
    describeServices("Exported", StreamStatus?.ExportedServices),
  ];
  return html`<${Statement} key=${Name} state=${state}><b>${Name}</b> ${sentences.filter(Boolean).join(" ")}<//>`;
}

/** Return the peerings. There are none if the servers have peering disabled, or do not support it. */
const readPeerings = (signal) =>
  read("peerings", signal).catch((error) => (/must be enabled|can't find/.test(error.message) ? [] : Promise.reject(error)));

export default function Peers() {
  const query = useLoad("peerings", readPeerings, PAUSE_MS);
  if (!query.data?.length) return null;
  return html`<${Fact} title="Peers"><${Loaded} query=${query} isPart>${(peers) => peers.map(renderPeer)}<//><//>`;
}
