/** @file Titled lines on the page Cluster, which features use too. */
import { Shape } from "../components/page.js";
import { html } from "../core/html.js";

export const Fact = ({ title, children }) => html`
  <section class="fact" aria-label=${title}><h2>${title}</h2><div>${children}</div></section>`;

/** Sentence that has a shape and a colour only if `state` is a problem. */
export function Statement({ state = "passing", children }) {
  if (state === "passing") return html`<p>${children}</p>`;
  return html`<p class=${state}><${Shape} state=${state} /> ${children}</p>`;
}
