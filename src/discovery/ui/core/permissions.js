/** @file Permissions of the token. They only explain; the servers decide each request. */
import { send } from "./api.js";
import { Store } from "./html.js";
import { useLoad } from "./live.js";
import { agent } from "./settings.js";

const MAX_AUTHORIZATIONS = 64;

/** Reason why the user can write nothing, or empty. */
export const readOnlyReason = new Store(agent.canWrite ? "" : "Your address is not in allow_write_http_from.");

/** Return a rule such as `service:write payments`. */
export const rule = (resource, name = "", access = "write") => ({ Resource: resource, Segment: name, Access: access });

async function findMissingRule(rules) {
  for (let start = 0; start < rules.length; start += MAX_AUTHORIZATIONS) {
    const results = await send("POST", "internal/acl/authorize", rules.slice(start, start + MAX_AUTHORIZATIONS));
    const denied = results.find((result) => !result.Allow);
    if (denied) return `${denied.Resource}:${denied.Access} ${denied.Segment ?? ""}`.trim();
  }
  return "";
}

/** Return the first of the rules that the token lacks, as text. Empty: none, or unknown. Undefined: the check is running. */
export function useMissingRule(rules) {
  const key = agent.hasAcls && agent.canWrite && rules.length ? JSON.stringify(rules) : "";
  const { data, error } = useLoad(key, () => findMissingRule(rules));
  return key && !error ? data : "";
}
