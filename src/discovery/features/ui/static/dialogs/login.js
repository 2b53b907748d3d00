/** @file Login with a token, and logout. */
import { closeDialog, Dialog } from "../components/dialog.js";
import { logOutOtherTabs, read, request, setToken, token, useLoad } from "../core/api.js";
import { html, staysLoggedIn, useState } from "../core/html.js";
import { confirmDiscard } from "../core/router.js";

function switchToken(secret, remember) {
  if (!confirmDiscard()) return;
  closeDialog();
  if (secret) staysLoggedIn.set(remember ? "on" : "off");
  else logOutOtherTabs();
  setToken(secret, remember);
}

export default function Login() {
  const { data: own } = useLoad(token.value, (signal) => read("acl/token/self", signal));
  const [failure, setFailure] = useState("");

  async function logIn(event) {
    event.preventDefault();
    const fields = event.target.elements;
    const secret = fields.secret.value.trim();
    try {
      await request("GET", "acl/token/self?stale", { secret });
      switchToken(secret, fields.remember.checked);
    } catch (error) {
      setFailure(error.message);
    }
  }
  return html`
    <${Dialog} title="Log in with a token">
      <form onSubmit=${logIn}>
        ${own && html`<p>You are using the token <b>${own.Description || own.AccessorID}</b>.</p>`}
        <label class="field">
          Secret of the token<input name="secret" type="password" autocomplete="one-time-code" required />
        </label>
        <label>
          <input name="remember" type="checkbox" defaultChecked=${staysLoggedIn.value === "on"} />
          ${" "}Stay logged in after a reload and in new tabs, until all tabs are closed
        </label>
        <p class="critical" role="alert">${failure}</p>
        <div class="buttons">
          ${token.value && html`<button type="button" class="button" onClick=${() => switchToken("")}>Log out</button>`}
          <button type="button" class="button" onClick=${closeDialog}>Cancel</button>
          <button class="button main">Log in</button>
        </div>
      </form>
    <//>`;
}
