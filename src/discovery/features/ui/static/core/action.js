/**
 * @file The rule that an action stays with the datacenter and the token with which it began.
 * When the user leaves a datacenter, its dialog closes and its requests end. An action that still waits for something else, such
 * as a module, can then neither write nor open a dialog. Code cannot tell which action has called it, so until that action has
 * ended, no other one can either.
 */
import { route } from "./router.js";
import { accessLosses } from "./session.js";

const running = new Set();
const startVisit = () => ({ datacenter: route.value.datacenter, controller: new AbortController() });
let visit = startVisit();

function endVisit(reason) {
  visit.controller.abort(new Error(`${reason}, so the action was not continued.`));
  visit = startVisit();
}
route.listeners.add(({ datacenter }) => datacenter === visit.datacenter || endVisit(`You have left ${visit.datacenter}`));
accessLosses.listeners.add(() => endVisit("Your token or its permissions have changed"));

/** Return a signal that aborts when the user leaves the current datacenter, or loses access. */
export const getLeaveSignal = () => visit.controller.signal;

/** Pass the warnings of a response to the running actions. */
export function addWarnings(texts) {
  for (const { warnings } of running) warnings.push(...texts);
}

/** Call a function that the user has requested, and return its result. It receives a list that collects warnings. */
export async function runAction(action) {
  const entry = { signal: getLeaveSignal(), warnings: [] };
  running.add(entry);
  try {
    return await action(entry.warnings);
  } finally {
    running.delete(entry);
  }
}

/** Return the error for an action that still runs although the user has left its datacenter, or undefined. */
export const findLeftAction = () => [...running].find(({ signal }) => signal.aborted)?.signal.reason;
