/** @file Requests to the HTTP API, and hooks that read data and update it: by blocking queries, by polling, or once. */
import { addWarnings, findLeftAction, getLeaveSignal } from "./action.js";
import { agent, Store, useLayoutEffect, useRef, useState, useStore } from "./html.js";
import { route } from "./router.js";
import { permissions, reportAccessLoss, token } from "./session.js";

/** The `Date` header has whole seconds, so smaller differences mean nothing. */
const CLOCK_TOLERANCE_MS = 2000;
const PRELOAD_WAIT_MS = 100;
/** A tab that is opened in the background may need its first response much later. */
const PRELOAD_MAX_AGE_MS = 10_000;
/** The servers wait 30 s for the agent that executes a command. */
const WRITE_TIMEOUT_MS = 45_000;

let clockOffsetMs = 0;

/** Start of a command line for a PUT request. With ACLs, it sends the token that the CLI uses. */
export const CURL_PUT = `curl -X PUT${agent.hasAcls ? ' -H "X-Consul-Token: $CONSUL_HTTP_TOKEN"' : ""}`;

/** Return the time of the agent in milliseconds. */
export const now = () => Date.now() + clockOffsetMs;

/**
 * Failed request. The message is the text of the API. The status is 0 if there was no response.
 * `operations` has `OpIndex` and `What` of each operation that has failed a transaction.
 */
export class ApiError extends Error {
  constructor(text, request, status) {
    const operations = status === 409 && text.startsWith("{") ? JSON.parse(text).Errors : undefined;
    // Each agent that forwards a request adds this prefix.
    super(operations?.map(({ What }) => What).join("; ") ?? text.replace(/^(rpc error making call: )+/, ""));
    this.request = request;
    this.status = status;
    this.operations = operations ?? [];
  }
}

export const isRefusal = (error) => error?.status === 401 || error?.status === 403;

/** Return the texts in a header `X-Discovery-Warning`, which has Python's escapes. The browser joins several with commas. */
function parseWarnings(header) {
  const decode = (_, code) => (code.length > 1 ? String.fromCodePoint(parseInt(code.slice(1), 16)) : code === "\\" ? code : " ");
  return header?.split(/, (?=line \d+[,:])/).map((text) => text.replace(/\\(x\w{2}|u\w{4}|U\w{8}|.)/g, decode)) ?? [];
}

/** @type {[RegExp, string[]][]} Lists, with the resources by which ACLs filter them. */
const FILTERED_LISTS = [
  [/^(internal\/ui\/\w+-health|health\/|catalog\/node)/, ["service", "node"]],
  [/^internal\/ui\/changes.*kind=key/, ["key"]],
  [/^internal\/ui\/changes(?!.*kind=key)/, ["service", "node"]],
  [/^(internal\/ui\/(kv-search|locks)|kv\/.*\?keys)/, ["key"]],
  [/^agent\/members/, ["node"]],
  [/^connect\/intentions/, ["intention"]],
  [/^config-entries($|\?)/, ["service"]],
  [/^session\/(list|node)/, ["session"]],
];

/** What the responses to one step of a query say about their own quality, by the signal of that step. */
const qualities = new WeakMap();

function recordQuality(quality, target, headers, data) {
  const resources = FILTERED_LISTS.find(([pattern]) => pattern.test(target))?.[1] ?? [];
  const isFiltered = headers.get("X-Consul-Results-Filtered-By-ACLs") === "true" || data?.IsPartial === true;
  quality.isFiltered ||= isFiltered && resources.length > 0;
  // Only Consul's endpoints send that header, and only to callers with a token. For the others, the rules decide.
  if (isFiltered || !token.value || target.startsWith("internal/")) quality.resources.push(...resources);
  const silenceMs = Number(headers.get("X-Consul-LastContact"));
  // A server that has had no leader since its start does not know the age of its data.
  const isUnknown = !silenceMs && headers.get("X-Consul-KnownLeader") === "false";
  quality.readAt = Math.min(quality.readAt, isUnknown ? 0 : now() - silenceMs);
}

async function fetchText(url, options) {
  const response = await fetch(url, options);
  return { response, receivedAt: Date.now(), text: await response.text() };
}

/** Responses by URL that the browser has requested before any module was loaded. */
const preloaded = new Map();
for (const { as, href } of document.querySelectorAll("link")) if (as === "fetch") preloaded.set(href, fetchText(href));

export const waitForPreloads = () => Promise.race([Promise.allSettled(preloaded.values()), sleep(PRELOAD_WAIT_MS)]);

function takePreloaded(url) {
  const response = preloaded.get(url);
  preloaded.delete(url);
  return performance.now() < PRELOAD_MAX_AGE_MS ? response : undefined;
}

/** Template tag that escapes the inserted values for a URL. */
export const path = (strings, ...values) => String.raw(strings, ...values.map(encodeURIComponent));

/** Endpoints that return keys. Elsewhere, a property named `Flags` belongs to the user. */
const KEY_TARGETS = /^(kv\/|txn$|history\/kv\?)/;

// The flags of a key have 64 bits, which a number cannot hold. They are strings inside the interface.
const parseJson = (text, target) =>
  JSON.parse(KEY_TARGETS.test(target) ? text.replace(/"Flags": ?(\d+)/g, '"Flags":"$1"') : text);

/** Return JSON for keys or their operations, with the flags as numbers. */
export const encodeKeys = (keys, indent = "") => JSON.stringify(keys, null, indent).replace(/("[Ff]lags": ?)"(\d+)"/g, "$1$2");

const encodeJson = (body, target) => (KEY_TARGETS.test(target) ? encodeKeys(body) : JSON.stringify(body));

/**
 * Send a request to the current datacenter. The data of a missing object is null.
 * The request fails if the user selects another datacenter meanwhile, so that its caller does not continue there.
 * @param {string} method
 * @param {string} target Path below `/v1/`, which may have a query.
 * @param {{body?: any, params?: object, signal?: AbortSignal, timeoutMs?: number, secret?: string}} options
 * @throws {ApiError}
 */
export async function request(method, target, { body, params, signal, timeoutMs, secret = token.value } = {}) {
  const timeout = AbortSignal.timeout(timeoutMs ?? WRITE_TIMEOUT_MS);
  const { datacenter } = route.value;
  const leaveSignal = getLeaveSignal();
  if (method !== "GET" && findLeftAction()) throw findLeftAction();
  const url = new URL(`/v1/${target}`, location.href);
  for (const [name, value] of Object.entries({ dc: datacenter, ...params })) url.searchParams.set(name, value);
  const description = `${method} /v1/${target}`;
  function failWithoutResponse(error) {
    leaveSignal.throwIfAborted();
    return Promise.reject(new ApiError(`No response: ${error.message}`, description, 0));
  }
  /** @type {RequestInit} */
  const options = {
    method,
    signal: AbortSignal.any([signal ?? leaveSignal, leaveSignal, timeout]),
    // With this purpose, the agent does not count the browser as a caller of the services that it shows.
    headers: { "X-Discovery-Purpose": "inspect", ...(secret && { "X-Consul-Token": secret }) },
    body: body === undefined || body instanceof Uint8Array ? body : encodeJson(body, target),
    cache: "no-store",
    // The agent redirects `a//b` to `a/b`, which is a different key.
    redirect: "error",
  };
  const { response, receivedAt, text } = await (takePreloaded(url.href) ?? fetchText(url, options)).catch(failWithoutResponse);
  const offsetMs = Date.parse(response.headers.get("Date")) - receivedAt;
  if (Math.abs(offsetMs - clockOffsetMs) > CLOCK_TOLERANCE_MS) clockOffsetMs = offsetMs;
  leaveSignal.throwIfAborted();
  const isMissing = method === "GET" && response.status === 404 && !text;
  if (!response.ok && !isMissing) throw new ApiError(text || response.statusText, description, response.status);
  const data = text ? parseJson(text, target) : null;
  if (qualities.has(signal)) recordQuality(qualities.get(signal), target, response.headers, data);
  if (method !== "GET") addWarnings(parseWarnings(response.headers.get("X-Discovery-Warning")));
  return { data, text, headers: response.headers, size: text.length };
}

/** Read from any server, which also works without a leader. */
export const read = async (target, signal) => (await request("GET", target, { params: { stale: "" }, signal })).data;

export const send = async (method, target, body) => (await request(method, target, { body })).data;

/**
 * @typedef {object} Query
 * @property {any} [data] Undefined until the first response. It remains after an error, but not after a refusal.
 * @property {ApiError} [error]
 * @property {number} [readAt] Time at which a leader last confirmed the data, or 0 if that is unknown.
 * @property {boolean} [isFiltered] ACLs may have removed a part of the data.
 * @property {string[]} [hidden] Resources, such as `node`, whose rules have caused that.
 * @property {() => void} reload
 */

const POLL_MS = 2000;
const COLLECT_MS = 100;
const TIMEOUT_MS = 30_000;
/** Limit for the traffic of one query whose long result changes all the time. */
const BYTES_PER_MS = 1000;

// Browsers open only six connections to a host, for all tabs together. So hidden tabs use none.
export const isVisible = new Store(!document.hidden);
document.addEventListener("visibilitychange", () => isVisible.set(!document.hidden));

// Of several visible windows, only the one that was used last has more than one blocking query.
const windows = new BroadcastChannel("discovery.windows");
let isLatestWindow = false;
function claimConnections() {
  if (document.hidden) return;
  isLatestWindow = true;
  windows.postMessage("claimed");
}
windows.addEventListener("message", () => (isLatestWindow = false));
addEventListener("focus", claimConnections);
isVisible.listeners.add(claimConnections);
claimConnections();

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/** Call `step` with its previous result until the signal aborts or a result has no `pauseMs`. */
async function repeat(step, previous, signal, publish) {
  while (!signal.aborted) {
    const stepSignal = AbortSignal.any([signal, AbortSignal.timeout(TIMEOUT_MS)]);
    const quality = { isFiltered: false, resources: [], readAt: Infinity };
    qualities.set(stepSignal, quality);
    try {
      const result = await step(previous, stepSignal);
      previous = { ...result, ...quality, readAt: Math.min(now(), quality.readAt) };
    } catch (error) {
      const pauseMs = error.status === 400 ? 0 : POLL_MS;
      previous = isRefusal(error) ? { error } : { ...previous, index: 0, error, pauseMs };
    }
    if (signal.aborted) return;
    publish(previous);
    if (!previous.pauseMs) return;
    await sleep(previous.pauseMs);
  }
}

/** Number that grows whenever the rules of the token change. All queries then start again. */
export const ruleChanges = new Store(0);

/** Return whether `next` shows that the token may no longer read all that `old` has. */
function hasLostAccess(old, next, hasNewRules) {
  if (old.data === undefined) return false;
  const measure = ({ data }) => JSON.stringify(data).length;
  return isRefusal(next.error) || (hasNewRules && (next.isFiltered || next.resources?.length) && measure(next) < measure(old));
}

/** @returns {Query} */
function useRepeated(key, step) {
  const [stored, setStored] = useState({});
  const [attempt, setAttempt] = useState(0);
  const [visible, rules, { Hidden = [] }] = [useStore(isVisible), useStore(ruleChanges), useStore(permissions)];
  const result = key && stored.key === key ? stored.result : {};
  useLayoutEffect(() => {
    if (!key || !visible) return undefined;
    const controller = new AbortController();
    let [shown, hasNewRules] = [result, stored.rules !== rules];
    function publish(next) {
      if (hasLostAccess(shown, next, hasNewRules)) reportAccessLoss();
      [shown, hasNewRules] = [next, false];
      setStored({ key, rules, result: next });
    }
    repeat(step, hasNewRules ? {} : result, controller.signal, publish);
    return () => controller.abort();
  }, [key, attempt, visible, rules]);
  const hidden = Hidden.filter((resource) => result.resources?.includes(resource));
  return {
    ...result,
    hidden,
    isFiltered: result.isFiltered || hidden.length > 0,
    reload: () => setAttempt((count) => count + 1),
  };
}

/** Call `load(signal)` when `key` changes, and then every `pauseMs` if that is set. An empty key loads nothing. */
export function useLoad(key, load, pauseMs = 0) {
  return useRepeated(key, async (_, signal) => ({ data: await load(signal), pauseMs }));
}

/** Poll an endpoint, or call `load(signal)` regularly. */
export const usePoll = (target, load = (signal) => read(target, signal)) => useLoad(target, load, POLL_MS);

/**
 * Watch an endpoint with blocking queries.
 * @param {string} target
 * @param {object} [options]
 * @param {boolean} [options.isSecondary] Poll while a different window is in use, to leave it a connection.
 * @param {(data: any, changes: any) => any} [options.merge] Request only the changes, and add them with this function.
 * @param {number} [options.firstLimit] `limit` of the first request. If it omits something, the second one reads everything.
 */
export function useWatch(target, { isSecondary, merge, firstLimit } = {}) {
  return useRepeated(target, async (previous, signal) => {
    const blocks = !isSecondary || isLatestWindow;
    const params = {
      stale: "",
      ...(firstLimit && !previous.data && { limit: firstLimit }),
      ...(previous.index && blocks && { index: previous.index, wait: "10s" }),
      ...(previous.index && merge && { since: previous.data.Index }),
    };
    const { data, headers, size } = await request("GET", target, { params, signal });
    const index = Number(headers.get("X-Consul-Index"));
    return {
      data: merge ? merge(previous.data, data) : data,
      // The index decreases if the servers have lost their data. The next request then reads everything.
      index: index < previous.index || data?.Omitted ? 0 : index,
      pauseMs: Math.max(blocks && index ? COLLECT_MS : POLL_MS, previous.index ? size / BYTES_PER_MS : 0),
    };
  });
}

/** Watch the health summaries in `field`. The data has `rows`, sorted by name and converted by `toRow`. */
export function useSummaries(target, field, toRow, firstLimit = 0) {
  function merge(old, reply) {
    const changed = (reply[field] ?? []).map(toRow);
    if (reply.Complete) return { ...reply, rows: changed };
    const outdated = new Set([...(reply.Removed ?? []), ...changed.map((row) => row.key)]);
    if (!outdated.size) return { ...reply, rows: old.rows };
    const rows = old.rows.filter((row) => !outdated.has(row.key)).concat(changed);
    return { ...reply, rows: rows.sort((a, b) => (a.key < b.key ? -1 : 1)) };
  }
  return useWatch(target, { merge, firstLimit });
}

/** Search names and values of keys after a pause in typing. The data of the previous text remains meanwhile. */
export function useKeySearch(text, prefix, limit) {
  const target = text && `internal/ui/kv-search?${new URLSearchParams({ q: text, prefix, limit })}`;
  const query = useLoad(target, (signal) => sleep(150).then(() => read(target, signal)));
  const latest = useRef(undefined);
  if (!text || query.data || query.error) latest.current = query.data && { ...query.data, text };
  return { ...query, data: latest.current };
}
