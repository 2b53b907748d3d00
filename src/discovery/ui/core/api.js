/** @file Requests to the HTTP API. */
import { Store } from "./html.js";
import { takePrefetched } from "./prefetch.js";
import { route } from "./router.js";

const TOKEN_ITEM = "discovery.token";
/** The `Date` header has whole seconds, so smaller differences mean nothing. */
const CLOCK_TOLERANCE_MS = 2000;

export const token = new Store(sessionStorage.getItem(TOKEN_ITEM) ?? "");
let clockOffsetMs = 0;

/** Use the secret for all further requests. If `remember` is set, it survives a reload of this tab. */
export function setToken(secret, remember = false) {
  if (remember) sessionStorage.setItem(TOKEN_ITEM, secret);
  else sessionStorage.removeItem(TOKEN_ITEM);
  token.set(secret);
}

/** Return the time of the agent in milliseconds. */
export const now = () => Date.now() + clockOffsetMs;

/** Failed request. The message is the text of the API. The status is 0 if there was no response. */
export class ApiError extends Error {
  constructor(message, request, status) {
    super(message);
    this.request = request;
    this.status = status;
  }
}

/** Template tag that escapes the inserted values for a URL. */
export const path = (strings, ...values) => String.raw(strings, ...values.map(encodeURIComponent));

// The flags of a key have 64 bits, which a number cannot hold. They are strings inside the interface.
const parseJson = (text) => JSON.parse(text.replace(/"Flags": ?(\d+)/g, '"Flags":"$1"'));
export const encodeJson = (value, indent = "") => JSON.stringify(value, null, indent).replace(/("[Ff]lags": ?)"(\d+)"/g, "$1$2");

export function requireDatacenter(datacenter) {
  if (datacenter !== route.value.datacenter) throw new Error(`You have left ${datacenter}, so the action was not continued.`);
}

/**
 * Send a request to the current datacenter. The data of a missing object is null.
 * The request fails if the user selects another datacenter meanwhile, so that its caller does not continue there.
 * @param {string} method
 * @param {string} target Path below `/v1/`, which may have a query.
 * @param {{body?: any, params?: object, signal?: AbortSignal, secret?: string}} options
 * @throws {ApiError}
 */
export async function request(method, target, { body, params, signal, secret = token.value } = {}) {
  const { datacenter } = route.value;
  const url = new URL(`/v1/${target}`, location.href);
  for (const [name, value] of Object.entries({ dc: datacenter, ...params })) url.searchParams.set(name, value);
  const description = `${method} /v1/${target}`;
  const failWithoutResponse = (error) => Promise.reject(new ApiError(`No response: ${error.message}`, description, 0));
  /** @type {RequestInit} */
  const options = {
    method,
    signal,
    headers: secret ? { "X-Consul-Token": secret } : {},
    body: body === undefined || body instanceof Uint8Array ? body : encodeJson(body),
    cache: "no-store",
    // The agent redirects `a//b` to `a/b`, which is a different key.
    redirect: "error",
  };
  const response = await (takePrefetched(url.href) ?? fetch(url, options)).catch(failWithoutResponse);
  const offsetMs = Date.parse(response.headers.get("Date")) - Date.now();
  if (Math.abs(offsetMs - clockOffsetMs) > CLOCK_TOLERANCE_MS) clockOffsetMs = offsetMs;
  const text = await response.text().catch(failWithoutResponse);
  requireDatacenter(datacenter);
  const isMissing = method === "GET" && response.status === 404 && !text;
  if (!response.ok && !isMissing) throw new ApiError(text || response.statusText, description, response.status);
  return { data: text ? parseJson(text) : null, headers: response.headers, size: text.length };
}

/** Read from any server, which also works without a leader. */
export const read = async (target, signal) => (await request("GET", target, { params: { stale: "" }, signal })).data;

export const send = async (method, target, body) => (await request(method, target, { body })).data;
