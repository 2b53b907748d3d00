/** @file Modal dialogs, short messages and the clipboard. */
import { findLeftAction, runAction } from "../core/action.js";
import { html, Store, useLayoutEffect, useRef, useStore } from "../core/html.js";
import { route } from "../core/router.js";
import { accessLosses } from "../core/session.js";

const MESSAGE_MS = 5000;
const dialog = new Store(null);
const message = new Store("");
let messageTimer;

/** Show a component that renders a `Dialog`. */
export function openDialog(Component, props) {
  const error = findLeftAction();
  if (error) notify(error.message);
  else dialog.set(html`<${Component} key=${Math.random()} ...${props} />`);
}

export function closeDialog() {
  // This returns the focus to the element that had it before.
  document.querySelector("dialog")?.close();
  dialog.set(null);
}
route.listeners.add(closeDialog);
accessLosses.listeners.add(closeDialog);

export function notify(text) {
  message.set(text);
  clearTimeout(messageTimer);
  messageTimer = setTimeout(() => message.set(""), MESSAGE_MS);
}

/** Call a function that the user has requested, and show its error. */
export async function attempt(action) {
  try {
    await runAction(() => action());
  } catch (error) {
    showText("The action failed.", `${error.message}\n${error.request ?? ""}`);
  }
}

/** Load and open a dialog of the directory `dialogs/`. */
export const loadDialog = (name) => attempt(async () => openDialog((await import(`../dialogs/${name}.js`)).default));

/** Copy text. `navigator.clipboard` is not available on pages without TLS. */
export function copy(text) {
  function supply(event) {
    event.clipboardData.setData("text/plain", text);
    event.preventDefault();
  }
  document.addEventListener("copy", supply);
  notify(document.execCommand("copy") ? "Copied." : "The browser denied clipboard access.");
  document.removeEventListener("copy", supply);
}

export const CopyButton = ({ text }) => html`<button type="button" class="link" onClick=${() => copy(text)}>Copy</button>`;

export const Code = ({ text }) => html`<div class="code"><pre tabindex="0">${text}</pre><${CopyButton} text=${text} /></div>`;

export const CloseButton = () =>
  html`<div class="buttons"><button class="button" autofocus onClick=${closeDialog}>Close</button></div>`;

export function showText(title, text) {
  openDialog(() => html`<${Dialog} title=${title}><${Code} text=${text} /><${CloseButton} /><//>`);
}

/** `mayClose` decides whether Escape closes the dialog. */
export function Dialog({ title, kind, mayClose = () => true, children }) {
  const element = useRef(null);
  useLayoutEffect(() => element.current.showModal(), []);
  function cancel(event) {
    if (mayClose()) closeDialog();
    else if (event.cancelable) event.preventDefault();
    // Browsers let a page reject only the first of several presses.
    else element.current.addEventListener("close", () => element.current?.showModal(), { once: true });
  }
  return html`
    <dialog ref=${element} class=${kind} aria-labelledby="dialog-title" onCancel=${cancel}>
      <h2 id="dialog-title">${title}</h2>
      ${children}
    </dialog>`;
}

export const DialogHost = () => html`${useStore(dialog)}<div class="message" role="status">${useStore(message)}</div>`;
