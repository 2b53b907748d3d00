/** @file Parts that features add to pages. A slot is the name of a place, under which a feature's manifest lists its modules. */
import { agent, html } from "../core/html.js";
import { Lazy } from "./page.js";

const listParts = (slot) =>
  Object.entries(agent.features).flatMap(([feature, { parts }]) => (parts?.[slot] ?? []).map((part) => ({ ...part, feature })));

/**
 * Return the parts of a slot as entries for `Tabs`. A tab with `filterLabel` wants the input for the parameter `filter`.
 * One with `isOptional` is left out while its feature is off, unless the address selects it as `current`.
 */
export const partTabs = (slot, current = "") =>
  listParts(slot).filter(({ id, isOptional, feature }) => !isOptional || id === current || agent.features[feature].isEnabled);

/**
 * The parts of a slot, or only the one with `id`. They receive all other properties.
 * The `height` of a part is reserved in pixels, so that the content below it does not move when it has loaded.
 */
export function Parts({ slot, id, ...props }) {
  const renderPart = ({ feature, module }) => html`
    <${Lazy} key="${feature}/${module}" feature=${feature} module=${module} props=${props} isPart isQuiet=${!id} />`;
  const reserve = (part) => html`<div class="reserved" style=${{ minHeight: `${part.height}px` }}>${renderPart(part)}</div>`;
  return listParts(slot)
    .filter((part) => !id || part.id === id)
    .map((part) => (part.height ? reserve(part) : renderPart(part)));
}

/** Line for a feature that is off. `text` is followed by the `setting` that enables it. */
export const Off = ({ text, setting }) => html`<p class="off quiet">${text} <code>${setting}</code></p>`;
