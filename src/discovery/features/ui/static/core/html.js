/** @file Templates, hooks, and state that components share, including the settings of agent and user. */
import { useEffect, useLayoutEffect, useMemo, useRef, useState } from "../vendor/hooks.js";
import htm from "../vendor/htm.js";
import { h, render } from "../vendor/preact.js";

export { render, useEffect, useLayoutEffect, useMemo, useRef, useState };

/** Control characters except tabs and line ends, and characters that change the direction of text. */
const INVISIBLE = /(?![\t\n]|\r\n)[\p{Cc}\u202a-\u202e\u2066-\u2069]/gu;

function escapeInvisible(child) {
  if (typeof child !== "string") return child;
  return child.replace(INVISIBLE, (character) => `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`);
}

/** Template tag for elements. Strings always become text, in which invisible characters are escaped. */
export const html = htm.bind((type, props, ...children) => h(type, props, ...children.map(escapeInvisible)));

/** Join the class names that are not empty or false. */
export const classes = (...names) => names.filter(Boolean).join(" ");

/**
 * Value that notifies its listeners when it is replaced.
 * @template T
 */
export class Store {
  listeners = new Set();

  /** @param {T} value */
  constructor(value) {
    this.value = value;
  }

  /** @param {T} value */
  set(value) {
    if (value === this.value) return;
    this.value = value;
    for (const listener of this.listeners) listener(value);
  }
}

/**
 * Return the value of a store, and render again when it changes.
 * @template T
 * @param {Store<T>} store
 */
export function useStore(store) {
  const [, setValue] = useState(store.value);
  useLayoutEffect(() => {
    store.listeners.add(setValue);
    setValue(store.value);
    return () => store.listeners.delete(setValue);
  }, [store]);
  return store.value;
}

/**
 * `canWrite` is false if `allow_write_http_from` excludes the address of the browser. `features` has the manifest of each
 * feature by its name, with `isEnabled` if it is on at the agent that serves the page, or a server announces it.
 * @type {{contentPath: string, datacenter: string, node: string, version: string, domain: string, hasAcls: boolean,
 *   canWrite: boolean, firstRows: number, serviceDashboard: string, features: Record<string, any>}}
 */
export const agent = JSON.parse(document.querySelector("meta[name=discovery]").getAttribute("content"));

/** Add a style sheet, and wait for it. A module that is loaded on demand calls this first. */
export function loadStyle(href) {
  return new Promise((onload, reject) => {
    const onerror = () => reject(new Error(`Failed to load ${href}`));
    document.head.append(Object.assign(document.createElement("link"), { rel: "stylesheet", href, onload, onerror }));
  });
}

function createPreference(name, initial) {
  const store = new Store(localStorage.getItem(`discovery.${name}`) ?? initial);
  store.listeners.add((value) => localStorage.setItem(`discovery.${name}`, value));
  return store;
}

export const theme = createPreference("theme", "system");
export const staysLoggedIn = createPreference("stay-logged-in", "off");
export const shortcuts = createPreference("shortcuts", "on");

const applyTheme = () => document.documentElement.setAttribute("data-theme", theme.value);
theme.listeners.add(applyTheme);
applyTheme();
