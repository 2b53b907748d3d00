/** @file The token, how tabs share it, and the rule that nothing which was read with it outlives it. */
import { agent, staysLoggedIn, Store } from "./html.js";

const TOKEN_ITEM = "discovery.token";
/** Time of the last logout. `localStorage` has the current one, and `sessionStorage` the one that its token has followed. */
const LOGOUT_ITEM = "discovery.logout";
const LOGIN_WAIT_MS = 100;

export const token = new Store(sessionStorage.getItem(TOKEN_ITEM) ?? "");
let knownLogout = sessionStorage.getItem(LOGOUT_ITEM);

/**
 * Summary of the token's rules, once the servers have sent it. Those of older releases send no `RulesHash` and `Hidden`.
 * @type {Store<{CanWrite?: boolean, RulesHash?: string, Hidden?: string[]}>}
 */
export const permissions = new Store({});

/** Number that grows whenever the user may have lost access. Pages, dialogs and running actions end with it. */
export const accessLosses = new Store(0);
export const reportAccessLoss = () => accessLosses.set(accessLosses.value + 1);
token.listeners.add(() => permissions.set({})).add(reportAccessLoss);

/** Use the secret for all further requests. If `remember` is set, it survives a reload, and new tabs receive it. */
export function setToken(secret, remember = false) {
  knownLogout = localStorage.getItem(LOGOUT_ITEM);
  for (const [item, value] of Object.entries({ [TOKEN_ITEM]: secret, [LOGOUT_ITEM]: knownLogout })) {
    if (remember && value) sessionStorage.setItem(item, value);
    else sessionStorage.removeItem(item);
  }
  token.set(secret);
}

/** Log out all tabs, including those that are suspended or show another site. */
export function logOut() {
  localStorage.setItem(LOGOUT_ITEM, String(Date.now()));
  setToken("");
}

function applyLogout() {
  if (localStorage.getItem(LOGOUT_ITEM) !== knownLogout) setToken("");
}
applyLogout();
for (const type of ["storage", "pageshow", "visibilitychange"]) addEventListener(type, applyLogout);

// Tabs pass a remembered token to each other. In `localStorage`, it would remain after the last tab has been closed.
const logins = new BroadcastChannel("discovery.logins");
let awaitsLogin = agent.hasAcls && !token.value && staysLoggedIn.value === "on";
token.listeners.add(() => (awaitsLogin = false));
logins.addEventListener("message", ({ data: { kind, secret, logout } }) => {
  applyLogout();
  const remembered = sessionStorage.getItem(TOKEN_ITEM);
  if (kind === "request" && remembered) logins.postMessage({ kind: "login", secret: remembered, logout: knownLogout });
  if (kind === "login" && awaitsLogin && logout === knownLogout) setToken(secret, true);
});

/** Request the token of another tab, and wait briefly for it. A later reply is still used. */
export async function requestLogin() {
  if (!awaitsLogin) return;
  logins.postMessage({ kind: "request" });
  await new Promise((resolve) => {
    token.listeners.add(resolve);
    setTimeout(resolve, LOGIN_WAIT_MS);
  });
}
