/** @file Start of the interface, and the page for each address. */
import { DialogHost } from "./components/dialog.js";
import { Bar, Footer, LeaderNotice } from "./components/frame.js";
import { Headline, Loaded } from "./components/page.js";
import { token, useLoad } from "./core/api.js";
import { html, render, useStore } from "./core/html.js";
import { route } from "./core/router.js";
import Services from "./pages/services.js";

/** Return the name of the module in `pages/` for the segments after the datacenter. */
function findPage([section, name, ...rest]) {
  if (section === "services") return !name ? "services" : rest.length >= 2 && rest[0] !== "intentions" ? "instance" : "service";
  if (section === "nodes") return name ? "node" : "nodes";
  const pages = { kv: "keys", overview: "cluster", intentions: "intentions", acls: "access", settings: "settings" };
  return Object.hasOwn(pages, section) ? pages[section] : undefined;
}

function LazyPage({ name, ...props }) {
  const module = useLoad(name, () => import(`./pages/${name}.js`));
  // After an upgrade of the agent, only a new page has the current addresses of the modules.
  const query = { ...module, reload: () => location.reload() };
  return html`<${Loaded} query=${query}>${(loaded) => html`<${loaded.default} ...${props} />`}<//>`;
}

function Page({ segments, params }) {
  const name = findPage(segments.filter(Boolean));
  if (!name) return html`<${Headline} title="Not found" text="This page does not exist." />`;
  if (name === "services") return html`<${Services} params=${params} />`;
  return html`<${LazyPage} key=${name} name=${name} segments=${segments.slice(1)} params=${params} />`;
}

function App() {
  const { datacenter, segments, params } = useStore(route);
  // The key discards all data that was read in a different datacenter or with a different token.
  return html`
    <div class="app" key=${`${datacenter} ${useStore(token)}`}>
      <${Bar} datacenter=${datacenter} section=${segments[0]} />
      <main>
        ${segments[0] !== "overview" && html`<${LeaderNotice} />`}
        <${Page} segments=${segments} params=${params} />
      </main>
      <${Footer} datacenter=${datacenter} />
      <${DialogHost} />
    </div>`;
}

render(html`<${App} />`, document.getElementById("app"));
