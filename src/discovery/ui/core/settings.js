/** @file Parameters from the agent, and preferences of the user. */
import { Store } from "./html.js";
import { parameters } from "./prefetch.js";

/**
 * `canWrite` is false if `allow_write_http_from` excludes the address of the browser.
 * @type {{contentPath: string, datacenter: string, node: string, version: string, domain: string, hasAcls: boolean,
 *   canWrite: boolean, serviceDashboard: string}}
 */
export const agent = parameters;

function createPreference(name, initial) {
  const store = new Store(localStorage.getItem(`discovery.${name}`) ?? initial);
  store.listeners.add((value) => localStorage.setItem(`discovery.${name}`, value));
  return store;
}

export const theme = createPreference("theme", "system");
export const shortcuts = createPreference("shortcuts", "on");

const applyTheme = () => document.documentElement.setAttribute("data-theme", theme.value);
theme.listeners.add(applyTheme);
applyTheme();
