/** @file The timeline chart, which doubles as a slider for selecting a point in time. */
import { html, useLayoutEffect, useMemo, useRef, useState } from "../../ui/static/core/html.js";
import { findAt, isProblem, SECOND } from "./timeline-segments.js";
import { describeSegment, formatClock, formatDay, formatTime } from "./timeline-text.js";

const HEIGHT = 28;
/** Bar heights in pixels, in drawing order. Critical comes last, so that no other state covers it. */
const BARS = { starting: 2, passing: 6, absent: HEIGHT, gap: HEIGHT, maintenance: 14, warning: 20, critical: HEIGHT };
const MIN_BAR_WIDTH = 3;
const LABEL_WIDTH = 110;
const TICK_DISTANCE = 64;
const TICK_MINUTES = [5, 10, 15, 30, 60, 120, 180, 360, 720, 1440, 2880];
/** Part of a step by which two ticks must at least be apart if the clock changes between them. */
const MIN_STEP_SHARE = 0.6;
const MINUTE = 60 * SECOND;
/** Distance in pixels within which the pointer snaps to a problem, whose bar may be too narrow to hit. */
const REACH = { mouse: 5, other: 14 };
const KEY_STEPS = 120;

function useWidth(element) {
  const [width, setWidth] = useState(0);
  useLayoutEffect(() => {
    const observer = new ResizeObserver(() => setWidth(element.current.clientWidth));
    observer.observe(element.current);
    setWidth(element.current.clientWidth);
    return () => observer.disconnect();
  }, []);
  return width;
}

/** Return axis ticks at round local times, spaced far enough apart to fit their labels. */
function listTicks({ from, to }, width) {
  const fits = (minutes) => ((minutes * MINUTE) / (to - from)) * width >= TICK_DISTANCE;
  const step = TICK_MINUTES.find(fits) ?? TICK_MINUTES.at(-1);
  const stride = TICK_MINUTES[0] * MINUTE;
  const ticks = [];
  // Advance in real time, because a change of daylight saving time skips or repeats local times.
  for (let time = Math.ceil(from / stride) * stride; time <= to; time += stride) {
    const minutes = time / MINUTE - new Date(time / 1000).getTimezoneOffset();
    if (minutes % step || time - ticks.at(-1)?.time < MIN_STEP_SHARE * step * MINUTE) continue;
    ticks.push({ time, label: minutes % 1440 ? formatClock(time) : formatDay(time) });
  }
  return ticks;
}

function drawTimeline(timeline, width, toX) {
  function drawBar({ start, end, state }) {
    const size = Math.max(state === "passing" ? 0 : MIN_BAR_WIDTH, toX(end) - toX(start));
    return `M${Math.min(toX(start), width - size)} ${HEIGHT}v-${BARS[state]}h${size}V${HEIGHT}z`;
  }
  const byState = Map.groupBy(timeline.episodes, (episode) => episode.state);
  const unknown = [...(byState.get("gap") ?? []), ...(byState.get("absent") ?? [])];
  const ticks = listTicks(timeline, width).filter(({ time }) => toX(time) > 20 && toX(time) < width - 20);
  return html`
    <pattern id="timeline-hatching" width="5" height="5" patternUnits="userSpaceOnUse" patternTransform="rotate(45)">
      <rect class="paper" width="5" height="5" /><rect width="1" height="5" />
    </pattern>
    ${Object.keys(BARS).map(
      (state) => byState.has(state) && html`<path class=${state} d=${byState.get(state).map(drawBar).join("")} />`,
    )}
    ${unknown
      .filter(({ start, end }) => toX(end) - toX(start) > LABEL_WIDTH)
      .map((episode) => {
        const middle = toX((episode.start + episode.end) / 2);
        return html`
          <rect class="paper" x=${middle - 47} y="6" width="94" height="16" />
          <text x=${middle} y="18">${describeSegment(episode)}</text>`;
      })}
    <g class="ticks">
      ${ticks.map(
        ({ time, label }) =>
          html`<rect x=${toX(time)} y=${HEIGHT} width="1" height="4" /><text x=${toX(time)} y=${HEIGHT + 17}>${label}</text>`,
      )}
    </g>`;
}

/** Return the time of the last state change before `time` if `direction` is -1, or else of the next one after it. */
export function findChange({ segments }, time, direction) {
  const starts = segments.slice(1).map(({ start }) => start);
  return direction < 0 ? starts.findLast((start) => start < time) : starts.find((start) => start > time);
}

/** Return the time to select for a pointer at `time`. It snaps to the most severe problem within `reach`, if there is one. */
function snap({ segments, periods }, time, reach) {
  const rank = ({ state }) => Object.keys(BARS).indexOf(state);
  const distance = ({ start, end }) => Math.max(0, start - time, time - end + 1);
  const [nearest] = segments
    .filter((segment) => isProblem(segment) && distance(segment) <= reach)
    .sort((a, b) => rank(b) - rank(a) || distance(a) - distance(b));
  if (!nearest) return time;
  const moment = distance(nearest) ? nearest.start : time;
  // The state of a merged period is certain only at its start.
  const combined = periods.filter(({ row }) => row.Count > 1 && row.State === nearest.state);
  return Math.max(segments[0].start, findAt(combined, moment)?.start ?? moment);
}

/** Timeline chart. `at` is the selected time, or NaN. `onSelect` receives the new time, or no argument for now. */
export function Chart({ timeline, at, onSelect }) {
  const element = useRef(null);
  const width = useWidth(element);
  const [pointed, setPointed] = useState(Number.NaN);
  const { from, to, segments } = timeline;
  const toX = (time) => ((time - from) / (to - from)) * width;
  const clip = (time) => Math.min(to - 1, Math.max(from, Math.floor(time / SECOND) * SECOND));
  const describe = (time) => `${formatTime(time, true)}, ${describeSegment(findAt(segments, time) ?? segments.at(-1))}`;
  const drawing = useMemo(() => drawTimeline(timeline, width, toX), [timeline, width]);

  function locate({ clientX, pointerType }) {
    const perPixel = (to - from) / width;
    const time = clip(from + (clientX - element.current.getBoundingClientRect().left) * perPixel);
    return snap(timeline, time, (REACH[pointerType] ?? REACH.other) * perPixel);
  }

  const position = at || to - 1;
  function handleKey(event) {
    const step = (to - from) / KEY_STEPS;
    // Stop each step at the next state change, so that it cannot skip over a short problem.
    const back = () => Math.max(clip(position - step), findChange(timeline, position, -1) ?? from);
    const forward = () => Math.min(clip(position + step), findChange(timeline, position, 1) ?? to);
    const move = {
      ArrowLeft: back,
      ArrowDown: back,
      ArrowRight: forward,
      ArrowUp: forward,
      PageUp: () => findChange(timeline, at || to, -1) ?? position,
      PageDown: () => findChange(timeline, position, 1) ?? position,
      Home: () => from,
      End: () => clip(to - 1),
    }[event.key];
    if (!move || event.altKey || event.ctrlKey || event.metaKey) return;
    event.preventDefault();
    onSelect(move());
  }

  return html`
    <div class="timeline-chart" ref=${element} role="slider" tabindex="0" aria-label="Moment" aria-valuemin="0"
      aria-valuemax=${Math.floor((to - from) / SECOND)} aria-valuenow=${Math.floor((position - from) / SECOND)}
      aria-valuetext=${describe(position)} onKeyDown=${handleKey} onClick=${(event) => onSelect(locate(event))}
      onPointerMove=${(event) => event.pointerType === "mouse" && setPointed(locate(event))}
      onPointerLeave=${() => setPointed(Number.NaN)}>
      <svg width="100%" height="100%" aria-hidden="true">
        ${drawing}
        ${pointed > 0 && html`<rect class="pointed" x=${toX(pointed)} y="-4" width="1" height=${HEIGHT + 8} />`}
        ${at > 0 && html`<path class="selected" d="M${toX(at) - 6} -9h11l-5 7v${HEIGHT + 6}h-1V-2z" />`}
      </svg>
      ${pointed > 0 && html`<span style=${{ "--x": `${toX(pointed)}px` }}>${describe(pointed)}</span>`}
    </div>`;
}
