/**
 * @file The rule that an action stays in the datacenter in which it began.
 * When the user leaves a datacenter, its dialog closes and its requests end. An action that still waits for something else, such
 * as a module, can then neither write nor open a dialog. Code cannot tell which action has called it, so until that action has
 * ended, no other one can either.
 */
import { route } from "./router.js";

const running = new Set();
const startVisit = () => ({ datacenter: route.value.datacenter, controller: new AbortController() });
let visit = startVisit();

route.listeners.add(({ datacenter }) => {
  if (datacenter === visit.datacenter) return;
  visit.controller.abort(new Error(`You have left ${visit.datacenter}, so the action was not continued.`));
  visit = startVisit();
});

/** Return a signal that aborts when the user leaves the current datacenter. */
export const getLeaveSignal = () => visit.controller.signal;

/** Call a function that the user has requested, and return its result. */
export async function runAction(action) {
  const entry = { signal: getLeaveSignal() };
  running.add(entry);
  try {
    return await action();
  } finally {
    running.delete(entry);
  }
}

/** Return the error for an action that still runs although the user has left its datacenter, or undefined. */
export const findLeftAction = () => [...running].find(({ signal }) => signal.aborted)?.signal.reason;
