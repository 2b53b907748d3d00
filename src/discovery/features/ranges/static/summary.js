/** @file The line about ranges on the page Cluster. It also reports their voters, on which the survival of zones depends. */
import { Fact, Statement } from "../../ui/static/cluster/fact.js";
import { Loaded } from "../../ui/static/components/page.js";
import { number } from "../../ui/static/core/format.js";
import { html, useEffect } from "../../ui/static/core/html.js";
import { link } from "../../ui/static/core/router.js";
import { describeTotals, isMoving, NoLeader, NoRanges, rateRange, useRanges } from "./status.js";

const toGroup = ({ ID, Replicas }) => ({
  name: `range ${ID}`,
  voters: Replicas.filter((replica) => replica.Voter).map(({ ServerID, Healthy }) => ({ id: ServerID, isHealthy: Healthy })),
});

function renderSummary(list) {
  if (!list.Prefixes.length) return html`<${NoRanges} />`;
  const countIn = (state) => list.Ranges.filter((range) => rateRange(range, list) === state).length;
  const [unavailable, unhealthy, moving] = [countIn("critical"), countIn("warning"), list.Ranges.filter(isMoving).length];
  return html`
    <${Statement} state=${unavailable ? "critical" : unhealthy ? "warning" : "passing"}>
      ${describeTotals(list)}
      ${unavailable > 0 && ` ${number(unavailable)} without a leader.`}
      ${unhealthy > 0 && ` ${number(unhealthy)} with a replica that is missing or not healthy.`}
      ${moving > 0 && ` ${number(moving)} moving.`}
      ${" "}<a class="link" href=${link("overview", "ranges")}>Show ranges</a>
    <//>`;
}

export default function Summary({ cluster, onGroups }) {
  const query = useRanges(cluster);
  useEffect(() => onGroups(query.data?.Ranges.filter((range) => range.State !== "creating").map(toGroup)), [query.data]);
  const content = html`<${Loaded} query=${query} isPart>${renderSummary}<//>`;
  return html`<${Fact} title="Ranges">${cluster.leader || query.data ? content : html`<${NoLeader} />`}<//>`;
}
