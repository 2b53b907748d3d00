/** @file Keyboard shortcuts, and whether the user is active. */
import { shortcuts, Store, useLayoutEffect, useState } from "./html.js";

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
  if (isNativeKey(event)) {
    if (event.key === "Escape" && !event.target.closest("dialog")) event.target.blur();
    return;
  }
  const name = prefix + event.key;
  prefix = name === "g" ? "g " : "";
  const scope = [...scopes].sort((a, b) => b.priority - a.priority).find(({ handlers }) => handlers[name]);
  if (!scope) return;
  event.preventDefault();
  scope.handlers[name]();
}

addEventListener("keydown", handleKey);
for (const type of ["pointermove", "pointerdown", "wheel", "keydown"]) addEventListener(type, recordActivity, { passive: true });
