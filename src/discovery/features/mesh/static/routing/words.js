/** @file Conditions and settings of a route, in words. */
import { count } from "../../../ui/static/core/format.js";
import { html } from "../../../ui/static/core/html.js";

/** Verbs for each comparison, and for its inversion. */
const COMPARISONS = {
  Exact: ["is", "is not"],
  Prefix: ["starts with", "does not start with"],
  Suffix: ["ends with", "does not end with"],
  Regex: ["matches", "does not match"],
};

function describeCondition(subject, condition) {
  const field = Object.keys(COMPARISONS).find((name) => condition[name]);
  if (!field) return html`${subject} is ${condition.Invert ? "absent" : "present"}`;
  return html`${subject} ${COMPARISONS[field][condition.Invert ? 1 : 0]} <code>${condition[field]}</code>`;
}

/** Return the conditions of a route. A request must meet all. */
export function listConditions({ Match }) {
  const { PathExact, PathPrefix, PathRegex, CaseInsensitive, Methods, Header = [], QueryParam = [] } = Match?.HTTP ?? {};
  const path = { Exact: PathExact, Prefix: PathPrefix === "/" ? "" : PathPrefix, Regex: PathRegex };
  return [
    Object.values(path).some(Boolean) && describeCondition(CaseInsensitive ? "path, in any letter case," : "path", path),
    Methods?.length && `method is ${Methods.join(" or ")}`,
    ...Header.map((header) => describeCondition(html`header <code>${header.Name}</code>`, header)),
    ...QueryParam.map((parameter) => describeCondition(html`parameter <code>${parameter.Name}</code>`, parameter)),
  ].filter(Boolean);
}

/** Return what a route or a split does to its requests. */
export function describeEffects(settings) {
  const { PrefixRewrite, RequestTimeout, NumRetries, RequestHeaders, ResponseHeaders } = settings ?? {};
  const effects = [
    PrefixRewrite && `rewritten to ${PrefixRewrite}`,
    RequestTimeout && `timeout ${RequestTimeout}`,
    NumRetries && count(NumRetries, "retry", "retries"),
    (RequestHeaders || ResponseHeaders) && "changes headers",
  ];
  return effects.filter(Boolean).join(", ");
}
