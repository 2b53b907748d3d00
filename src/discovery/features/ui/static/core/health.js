/** @file States of checks, short reasons for them, and the rows of lists. */

export const PROBLEMS = ["critical", "warning", "maintenance"];
/** All states, in the order of lists. */
export const STATES = [...PROBLEMS, "passing"];
/** The states of instances. A standby is critical by its own checks, while another instance holds its exclusive name. */
export const INSTANCE_STATES = [...STATES, "standby"];
export const AGENT_CHECK = "serfHealth";
const MAX_REASON_LENGTH = 300;

/**
 * Known outputs of checks and their short forms. All that match are applied, in this order.
 * @type {[RegExp, string][]}
 */
const SHORT_FORMS = [
  [/^HTTP \w+ (\S+): (\d+) .*?Output: ?/, "$1: $2, "],
  [/^[A-Z]\w+ "(http\S+)": /, "$1: "],
  [/^https?:\/\/[^/\s]+(\/[^?\s]*)\S*: /, "$1: "],
  [/(context deadline exceeded|i\/o timeout|Timed out \().*/, "timed out"],
  [/(?:dial|read) (?:tcp|udp) \S+:(\d+): (?:connect: |read: )?(.*)/, "$2 on port $1"],
  [/dial \w+: lookup (\S+): no such host/, "unknown host $1"],
  [/^TTL expired.*/, "TTL expired"],
  [/^rpc error: code = (\w+) desc = /, "gRPC $1: "],
  [/^gRPC \S+ serving status: /, "gRPC: "],
  [/^Maintenance mode is enabled .* no reason was provided.*/, "No reason given"],
  [/, $/, ""],
];

export const compareStates = (a, b) => STATES.indexOf(a.state) - STATES.indexOf(b.state);

export const isDown = (row) => row.summary.Impact === "down";

const lostShare = ({ counts, total }) => (counts.critical + counts.maintenance) / total || 0;

/** Compare summaries by their effect on callers. The servers decide what is down (`reads/health_rows.py`). */
export const compareImpact = (a, b) =>
  Number(isDown(b)) - Number(isDown(a)) ||
  compareStates(a, b) ||
  (a.isNode ? Number(hasFailedNode(b)) - Number(hasFailedNode(a)) : 0) ||
  lostShare(b) - lostShare(a);

/** Return whether the problem of a row is a node that is unreachable. */
export const hasFailedNode = (row) => row.problem?.CheckID === AGENT_CHECK;

/** Return the words that follow "2 of 6". */
export const stateWords = (state) => (state === "maintenance" ? "in maintenance" : state);

/** Return the words that follow a subject, such as "are critical". */
export function statePredicate(state, subjects) {
  if (state === "standby") return subjects === 1 ? "is a standby" : "are standbys";
  if (state === "warning") return subjects === 1 ? "has a warning" : "have warnings";
  return `${subjects === 1 ? "is" : "are"} ${stateWords(state)}`;
}

/** Return whether the output in the catalog may be old. An agent sends it at once only with a new status. */
export const hasDelayedOutput = ({ Type, isLive }) => !isLive && /^(https?|tcp|udp|grpc|h2ping|script|docker|ttl)$/.test(Type);

export const checkOutput = (check) => check.Output || check.Notes || "";

/** Return the reason for the state of a check in a few words. */
export function shortReason(check) {
  if (check.CheckID === AGENT_CHECK) return `Node ${check.Node} is unreachable`;
  const [line] = checkOutput(check).trim().slice(0, MAX_REASON_LENGTH).split(/\r?\n/);
  const reason = SHORT_FORMS.reduce((text, [pattern, short]) => text.replace(pattern, short), line) || `Check “${check.Name}”`;
  return check.OfSidecar ? `Sidecar: ${reason}` : reason;
}

/** Return the reason for a row of services or nodes. It names the node or the service if that is not the row's subject. */
export function summaryReason({ problem, isNode }) {
  const isOfNode = !isNode && !problem.ServiceID && problem.CheckID !== AGENT_CHECK;
  const owner = isOfNode ? `Node ${problem.Node}` : isNode && problem.ServiceName;
  return `${owner ? `${owner}: ` : ""}${shortReason(problem)}`;
}

/** Return the row of a list for the summary of a service or node. */
export function toSummaryRow(summary) {
  const { Critical: critical = 0, Warning: warning = 0, Maintenance: maintenance = 0, Passing: passing = 0 } = summary;
  const counts = { critical, warning, maintenance, passing };
  return {
    key: summary.Name,
    summary,
    counts,
    total: critical + warning + maintenance + passing + (summary.Standby ?? 0),
    state: summary.Problem?.Status ?? "passing",
    problem: summary.Problem,
    since: summary.ImpactSince ?? summary.Problem?.Since ?? summary.ChangedAt,
    tags: summary.Tags ?? [],
    meta: summary.Meta ?? [],
    address: summary.Address,
    isNode: Boolean(summary.Status),
  };
}
