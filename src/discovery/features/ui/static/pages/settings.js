/** @file Settings of this browser. */
import { Headline } from "../components/page.js";
import { agent, html, shortcuts, theme, useStore } from "../core/html.js";

const Choice = ({ label, store, options }) => html`
  <label class="field">
    ${label}
    <select value=${useStore(store)} onChange=${(event) => store.set(event.target.value)}>
      ${options.map((option) => html`<option value=${option}>${option}</option>`)}
    </select>
  </label>`;

export default function Settings() {
  return html`
    <${Headline} title="Settings" text="These settings apply to this browser.">${agent.node} runs discovery ${agent.version}.<//>
    <div class="settings">
      <${Choice} label="Theme" store=${theme} options=${["system", "light", "dark"]} />
      <${Choice} label="Single-letter shortcuts" store=${shortcuts} options=${["on", "off"]} />
    </div>`;
}
