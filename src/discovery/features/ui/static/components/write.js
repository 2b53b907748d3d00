/**
 * @file The way in which every change is written: once at a time, with its progress, and with its result in words.
 * A write can succeed although its response is lost. So each one must be safe to repeat, and must then recognize its own result.
 */
import { runAction } from "../core/action.js";
import { html, useLayoutEffect, useRef, useState } from "../core/html.js";
import { Actions, Button } from "./actions.js";
import { notify, showText } from "./dialog.js";

/** Return whether the request may have taken effect despite the error. Invalid input can have status 500 too. */
export function isUncertain({ request, status, message }) {
  const isWrite = /^(PUT|POST|DELETE) (?!.*\/validate)/.test(request);
  return isWrite && (!status || status > 500 || (status === 500 && /leader|time|rpc|connection|EOF/i.test(message)));
}

export function describeFailure(error) {
  const text = error.message.trim().replace(/(?<![.?])$/, ".");
  return isUncertain(error) ? `${text} The change may have been made. It is safe to try again.` : text;
}

/** Tell the user that a change is made. Warnings of the servers stay until the user closes them. */
export function reportDone(text, warnings) {
  if (warnings.length) showText(`${text} The servers have warnings.`, [...new Set(warnings)].join("\n"));
  else notify(text);
}

/** Return the state of a write, and `start(action)`. The action receives the list that collects its warnings. */
export function useWrite() {
  const [state, setState] = useState({});
  // Two events can arrive before the next render.
  const isRunning = useRef(false);
  const isOpen = useRef(true);
  useLayoutEffect(() => () => (isOpen.current = false), []);
  async function start(action) {
    if (isRunning.current) return;
    isRunning.current = true;
    setState({ isRunning: true });
    try {
      await runAction(action);
      setState({});
    } catch (error) {
      if (isOpen.current) setState({ error });
      else notify(describeFailure(error));
    }
    isRunning.current = false;
  }
  return { ...state, start, isOpen: () => isOpen.current };
}

export const WriteError = ({ error }) => html`
  <div class="critical failure" role="alert">${error && html`<p>${describeFailure(error)}</p>`}</div>`;

/** Handle the submission of a form whose fields are inert during a write, and would lose the focus. */
export const onSubmit = (write, action) => (event) => {
  event.preventDefault();
  event.submitter?.focus();
  write.start(action);
};

/**
 * Buttons of a review on a page. After a conflict, the safe one takes the place and the focus of the one that saves, so that a
 * repeated click or key press overwrites nothing. `conflict` changes with each conflict.
 */
export function ReviewButtons({ write, conflict, verb, needs, onSave, backLabel, onBack }) {
  const element = useRef(null);
  useLayoutEffect(() => void element.current.querySelector(conflict ? ".back" : ".main")?.focus(), [conflict]);
  const label = conflict ? "Overwrite" : verb;
  const save = { label: write.isRunning ? "Saving…" : label, kind: conflict ? "danger" : "main", isBusy: write.isRunning };
  return html`
    <div class="actions ${conflict ? "reversed" : ""}" ref=${element}>
      <${Button} label=${backLabel} shortcut="Escape" kind="back" isBusy=${!onBack} run=${onBack} />
      <${Actions} actions=${[{ ...save, run: () => void write.start(onSave) }]} needs=${needs} />
    </div>`;
}
