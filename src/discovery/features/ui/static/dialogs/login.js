/** @file Login with a token or at an identity provider, and logout. */
import { closeDialog, Dialog, showText } from "../components/dialog.js";
import { read, request, send, useLoad } from "../core/api.js";
import { html, staysLoggedIn, useState } from "../core/html.js";
import { CALLBACK_PATH, confirmDiscard, PENDING_LOGIN_ITEM } from "../core/router.js";
import { logOut, setToken, token } from "../core/session.js";

function switchToken(secret, remember) {
  if (!confirmDiscard()) return;
  closeDialog();
  if (!secret) return logOut();
  staysLoggedIn.set(remember ? "on" : "off");
  setToken(secret, remember);
}

/** Leave for the identity provider of an auth method. Only this tab knows the nonce, so no other one can finish the login. */
async function beginLogin(method, remember) {
  const nonce = crypto.getRandomValues(new Uint32Array(8)).join("-");
  const body = { AuthMethod: method, RedirectURI: location.origin + CALLBACK_PATH, ClientNonce: nonce };
  const { AuthURL } = await send("POST", "acl/oidc/auth-url", body);
  const state = new URL(AuthURL).searchParams.get("state");
  sessionStorage.setItem(PENDING_LOGIN_ITEM, JSON.stringify({ method, nonce, state, remember, address: location.href }));
  location.assign(AuthURL);
}

/** Exchange the code with which the provider has sent the browser back for a token, or show why that has failed. */
export async function finishLogin({ params, pending }) {
  try {
    if (!pending || pending.state !== params.get("state")) throw new Error("This tab did not start this login. Log in again.");
    if (!params.has("code")) throw new Error([...params.getAll("error"), ...params.getAll("error_description")].join(": "));
    const { SecretID } = await send("POST", "acl/oidc/callback", {
      AuthMethod: pending.method,
      State: pending.state,
      ClientNonce: pending.nonce,
      Code: params.get("code"),
      Issuer: params.get("iss") ?? "",
    });
    switchToken(SecretID, pending.remember);
  } catch (error) {
    showText("The login failed.", error.message);
  }
}

export default function Login() {
  const { data: own } = useLoad(token.value, (signal) => read("acl/token/self", signal));
  const { data: methods } = useLoad("methods", (signal) => read("acl/oidc/methods", signal));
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
  function renderMethod({ Name, DisplayName }) {
    const begin = ({ target }) => beginLogin(Name, target.form.remember.checked).catch((error) => setFailure(error.message));
    return html`<button key=${Name} type="button" class="button" onClick=${begin}>Log in with ${DisplayName || Name}</button>`;
  }
  return html`
    <${Dialog} title=${methods?.length ? "Log in" : "Log in with a token"}>
      <form onSubmit=${logIn}>
        ${own && html`<p>You are using the token <b>${own.Description || own.AccessorID}</b>.</p>`}
        <label class="field">
          Secret of the token<input name="secret" type="password" autocomplete="one-time-code" required />
        </label>
        <label>
          <input name="remember" type="checkbox" defaultChecked=${staysLoggedIn.value === "on"} />
          ${" "}Stay logged in after a reload and in new tabs, until all tabs are closed
        </label>
        ${methods?.length > 0 && html`<div class="buttons">${methods.map(renderMethod)}</div>`}
        <p class="critical" role="alert">${failure}</p>
        <div class="buttons">
          ${token.value && html`<button type="button" class="button" onClick=${() => switchToken("")}>Log out</button>`}
          <button type="button" class="button" onClick=${closeDialog}>Cancel</button>
          <button class="button main">Log in</button>
        </div>
      </form>
    <//>`;
}
