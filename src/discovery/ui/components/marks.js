/** @file Small signs for states and times. */
import { now } from "../core/api.js";
import { duration } from "../core/format.js";
import { STATES } from "../core/health.js";
import { html, Store, useStore } from "../core/html.js";

const OUTLINES = { critical: "M0 0h11v11H0z", warning: "M5.5 .5 11.5 11H-.5z", maintenance: "M0 0h4v11H0zM7 0h4v11H7z" };
const BAR_HEIGHTS = { passing: 6, maintenance: 11, warning: 14, critical: 20 };
const COMB_WIDTH = 150;
const MAX_BARS = 60;

const ticks = new Store(0);
setInterval(() => ticks.set(ticks.value + 1), 1000);

/** Shape of a state. Passing has none. */
export function Shape({ state }) {
  if (!OUTLINES[state]) return html`<span class="shape" />`;
  return html`
    <svg class="shape ${state}" width="11" height="11" role="img" aria-label=${state}><path d=${OUTLINES[state]} /></svg>`;
}

/** Chart with one bar per instance, or proportions for many. A state that occurs has at least one bar. */
export function Comb({ counts, total }) {
  const scale = Math.min(1, MAX_BARS / total);
  const bars = STATES.flatMap((state) => Array(Math.ceil(counts[state] * scale)).fill(state));
  const step = Math.min(7, COMB_WIDTH / bars.length);
  const draw = (state) =>
    bars.map((bar, place) => (bar === state ? `M${place * step} 20v-${BAR_HEIGHTS[bar]}h${(step * 5) / 7}V20z` : ""));
  return html`
    <svg class="comb" width=${COMB_WIDTH} height="20" aria-hidden="true">
      ${STATES.map((state) => counts[state] > 0 && html`<path class=${state} d=${draw(state).join("")} />`)}
    </svg>`;
}

/** Return the time of the agent, and render again every second. */
export function useNow() {
  useStore(ticks);
  return now();
}

export function Age({ since }) {
  const time = useNow();
  return html`<span class="age quiet">${since && duration(time - Date.parse(since))}</span>`;
}
