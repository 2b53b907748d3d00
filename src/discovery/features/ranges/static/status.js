/** @file State of the ranges, as the leader of the cluster knows it. */
import { cli } from "../../ui/static/actions/confirm.js";
import { Off } from "../../ui/static/components/parts.js";
import { request, useLoad } from "../../ui/static/core/api.js";
import { count, size } from "../../ui/static/core/format.js";
import { agent, html } from "../../ui/static/core/html.js";
import { route } from "../../ui/static/core/router.js";

const TARGET = "operator/range/list";
const PAUSE_MS = 5000;
const NO_RANGES = { Prefixes: [], Ranges: [], Draining: [] };

/** Return the query of the list. Without the tag of the servers there are no ranges, and a request would load the feature. */
export function useRanges({ members, leader }) {
  // The members of other datacenters do not show that tag.
  const isUsed = route.value.datacenter !== agent.datacenter || members.some((member) => member.Tags.ranges);
  const query = useLoad(
    isUsed && leader ? TARGET : "",
    async (signal) => (await request("GET", TARGET, { signal })).data,
    PAUSE_MS,
  );
  return isUsed ? query : { ...query, data: NO_RANGES };
}

/** Return the state of a range of `list`. `Healthy` covers only the voters that it has, which are too few after a recovery. */
export function rateRange({ Prefix, Leader, Replicas, Healthy, State }, list) {
  if (State === "creating") return "passing";
  const wanted = list.Prefixes.find((each) => each.Prefix === Prefix)?.Replicas ?? 0;
  const isComplete = Replicas.filter((replica) => replica.Voter).length >= wanted;
  return !Leader ? "critical" : Healthy && isComplete ? "passing" : "warning";
}

/** Return whether replicas or keys of the range are moving. */
export const isMoving = ({ State }) => /^(adding|removing|moving|creating|restoring|recovering)/.test(State);

export function describeTotals({ Ranges }) {
  const sum = (field) => Ranges.reduce((total, range) => total + range[field], 0);
  const bound = Ranges.some((range) => range.Keys === null) ? "at least " : "";
  return `${count(Ranges.length, "range")} with ${bound}${count(sum("Keys"), "key")} and ${size(sum("Size"))}.`;
}

export const NoRanges = () => html`
  <${Off} text="All keys are in the main group. Move a prefix with" setting=${cli("range create", "PREFIX")} />`;

export const NoLeader = () => html`<p class="quiet">The state of the ranges is unknown until the cluster has a leader.</p>`;
