/** @file Navigation: addresses, which are those of Consul's interface, keyboard shortcuts, and whether the user is active. */
import { agent, shortcuts, Store, useLayoutEffect, useState } from "./html.js";

/** Return whether browser and agent accept the name in a path, and leave it unchanged. */
export const fitsInPath = (name) => !/^\/|\/\/|(^|\/)\.\.?(\/|$)|(?! )[\p{C}\p{Z}]/u.test(name);

/** Start of a segment that is encoded twice, because a browser or an agent would change the name, such as `..` or `/api`. */
const ESCAPE = "~~";
/** A longer selection is stored in the entry of the browser's history, because servers and proxies reject long addresses. */
const MAX_SELECTION_LENGTH = 1000;

function encodeSegment(name, position, segments) {
  const isPlain = name ? fitsInPath(name) && !name.endsWith("/") && !name.startsWith(ESCAPE) : position === segments.length - 1;
  return encodeURIComponent(isPlain ? name : ESCAPE + encodeURIComponent(name));
}

function decodeSegment(segment) {
  const name = decodeURIComponent(segment);
  // Unlike `decodeURIComponent`, this accepts a stray percent sign.
  return name.startsWith(ESCAPE) ? new URLSearchParams(`name=${name.slice(ESCAPE.length)}`).get("name") : name;
}

const toPath = (segments) => agent.contentPath + segments.map(encodeSegment).join("/");

/** Return the current route, and replace old and short addresses by the usual ones. */
function readRoute() {
  const path = location.hash.startsWith("#/") ? location.hash.slice(2) : location.pathname.slice(agent.contentPath.length);
  const parts = path
    .replace(/^(_default(\/|$))?(~default(\/|$))?/, "")
    .split("/")
    .map(decodeSegment);
  const datacenter = (parts.join() !== "settings" && parts.shift()) || agent.datacenter;
  const segments = parts[0] ? parts : ["services"];
  const usualPath = toPath([datacenter, ...segments]);
  if (usualPath !== location.pathname) history.replaceState(history.state, "", usualPath + location.search);
  const params = new URLSearchParams(location.search);
  for (const key of history.state?.selected ?? []) params.append("selected", key);
  return { datacenter, segments, params };
}

export const CALLBACK_PATH = `${agent.contentPath}oidc/callback`;
/** Item of `sessionStorage` while the person is at the identity provider. */
export const PENDING_LOGIN_ITEM = "discovery.pending-login";

/** Take the provider's parameters out of the address, and return to the page on which the login began. */
function takeLoginResponse() {
  const params = new URLSearchParams(location.search);
  const pending = JSON.parse(sessionStorage.getItem(PENDING_LOGIN_ITEM));
  sessionStorage.removeItem(PENDING_LOGIN_ITEM);
  history.replaceState(null, "", pending?.address ?? agent.contentPath);
  return { params, pending };
}

export const loginResponse = location.pathname === CALLBACK_PATH ? takeLoginResponse() : null;

export const route = new Store(readRoute());

/** Address of the page that has unsaved changes, or empty. */
export const unsavedPage = new Store("");

export const confirmDiscard = () => !unsavedPage.value || confirm("Discard your unsaved changes?");

export function useUnsavedWarning(hasChanges) {
  useLayoutEffect(() => {
    unsavedPage.set(hasChanges ? location.href : "");
    return () => unsavedPage.set("");
  }, [hasChanges]);
}

/** Return the address of a page in the current datacenter. */
export const link = (...segments) => toPath([route.value.datacenter, ...segments]);

/** Return the address of a page in any datacenter. */
export const linkIn = (datacenter, ...segments) => toPath([datacenter, ...segments]);

/** Return the address of a key or directory. A name that ends with a slash means the directory, unless `isKey` is set. */
export const keyLink = (key, isKey = key !== "" && !key.endsWith("/")) =>
  link("kv", ...key.split("/"), ...(isKey ? ["edit"] : []));

/**
 * Return the address with changed query parameters. Empty values remove a parameter.
 * @param {Record<string, string | string[]>} changes
 */
export function withParams(changes, address = location.href) {
  const url = new URL(address, location.href);
  for (const [name, values] of Object.entries(changes)) {
    url.searchParams.delete(name);
    for (const value of [values].flat().filter(Boolean)) url.searchParams.append(name, value);
  }
  return url.pathname + url.search;
}

/** Change query parameters without a new entry in the history. */
export function setParams(changes) {
  const { selected = route.value.params.getAll("selected") } = changes;
  const fits = encodeURIComponent(selected.join("&selected=")).length <= MAX_SELECTION_LENGTH;
  history.replaceState(fits ? null : { selected }, "", withParams({ ...changes, selected: fits ? selected : [] }));
  route.set(readRoute());
}

export function navigate(address) {
  if (!confirmDiscard()) return;
  history.pushState(null, "", address);
  route.set(readRoute());
  scrollTo(0, 0);
}

addEventListener("popstate", () => (confirmDiscard() ? route.set(readRoute()) : history.pushState(null, "", unsavedPage.value)));
addEventListener("beforeunload", (event) => unsavedPage.value && event.preventDefault());
addEventListener("click", (event) => {
  const anchor = /** @type {Element} */ (event.target).closest("a");
  if (!anchor || anchor.target || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
  event.preventDefault();
  navigate(anchor.href);
});

const IDLE_MS = 2000;
const scopes = new Set();
let scopeCount = 0;
let prefix = "";
let idleTimer;

/** Whether pointer and keyboard have not been used for two seconds. */
export const isIdle = new Store(true);

function recordActivity() {
  isIdle.set(false);
  clearTimeout(idleTimer);
  idleTimer = setTimeout(() => isIdle.set(true), IDLE_MS);
}

/**
 * Handle keys while the component exists. Newer components have priority.
 * @param {Record<string, any>} handlers Functions by `event.key`, or by "g s" for a sequence. False values are skipped.
 */
export function useKeys(handlers) {
  const [scope] = useState(() => ({ priority: scopeCount++ }));
  scope.handlers = handlers;
  useLayoutEffect(() => {
    scopes.add(scope);
    return () => scopes.delete(scope);
  }, []);
}

/** Return whether the key is meant for the focused element or the browser. */
function isNativeKey({ target, key, ctrlKey, metaKey, altKey }) {
  if (ctrlKey || metaKey || altKey || document.querySelector("dialog[open]")) return true;
  if (target.matches("[type=search]")) return key !== "ArrowDown";
  if (target.matches("input:not([type=checkbox]), textarea, select")) return true;
  if (key.startsWith("Arrow")) return target.matches("[tabindex='0']:not(.list)");
  return key.length === 1 && shortcuts.value === "off";
}

function handleKey(event) {
  const isFind = event.key === "k" && (event.ctrlKey || event.metaKey) && !document.querySelector("dialog[open]");
  if (!isFind && isNativeKey(event)) {
    if (event.key === "Escape" && !event.target.closest("dialog")) event.target.blur();
    return;
  }
  const name = isFind ? "/" : prefix + event.key;
  prefix = name === "g" ? "g " : "";
  const scope = [...scopes].sort((a, b) => b.priority - a.priority).find(({ handlers }) => handlers[name]);
  if (!scope) return;
  event.preventDefault();
  scope.handlers[name]();
}

/** Ignore a second click or a repeated key on a button. The first one may have put a different button there. */
function ignoreRepetition(event) {
  const isRepeated =
    event.type === "click" ? event.detail > 1 && event.target.closest(".button") : event.repeat && event.key === "Enter";
  if (!isRepeated || event.target.matches("textarea")) return;
  event.preventDefault();
  event.stopPropagation();
}

for (const type of ["click", "keydown"]) addEventListener(type, ignoreRepetition, { capture: true });
addEventListener("keydown", handleKey);
for (const type of ["pointermove", "pointerdown", "wheel", "keydown"]) addEventListener(type, recordActivity, { passive: true });
