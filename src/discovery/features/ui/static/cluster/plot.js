/** @file Drawing of one chart with uPlot. Its colours come from the styles, so they follow the theme. */
import { html, loadStyle, useLayoutEffect, useRef } from "../core/html.js";
import uPlot from "../vendor/uplot.js";

await loadStyle(import.meta.resolve("../vendor/uplot.css"));

const HEIGHT = 132;
const FONT = "11px B612, sans-serif";
const PENS = [
  { color: "--accent", width: 1.5 },
  { color: "--faint", width: 1 },
  { color: "--ink", width: 1, dash: [3, 3] },
];

/** Return the colour of a custom property. A canvas does not understand `light-dark()`. */
function resolveColor(element, name) {
  element.style.color = `var(${name})`;
  return getComputedStyle(element).color;
}

/** Return the top of the axis: a round number, whose half is round too. */
function findTop({ floor, isBytes }, highest) {
  const needed = Math.max(floor, highest ?? 0);
  if (isBytes) return 2 ** Math.ceil(Math.log2(needed));
  const power = 10 ** Math.floor(Math.log10(needed));
  return power * [1, 2, 4, 6, 8, 10].find((factor) => factor * power >= needed);
}

/** Return the positions of the values between two gaps, which no line would show. */
function findIsolated({ data }, series) {
  const values = data[series];
  return [...values.keys()].filter((at) => values[at] !== null && (values[at - 1] ?? values[at + 1] ?? null) === null);
}

function buildOptions(element, chart, onPoint) {
  const color = (name) => () => resolveColor(element, name);
  const axis = { font: FONT, stroke: color("--quiet"), ticks: { show: false }, gap: 6 };
  const toSeries = (pen) => ({
    ...pen,
    stroke: color(pen.color),
    points: { show: true, size: 3, width: 0, fill: color(pen.color), filter: findIsolated },
  });
  return {
    width: element.clientWidth,
    height: HEIGHT,
    padding: [8, 16, 0, 0],
    legend: { show: false },
    cursor: { y: false, points: { show: false }, drag: { x: false, y: false } },
    scales: { y: { range: (_plot, _lowest, highest) => [0, findTop(chart, highest)] } },
    axes: [
      {
        ...axis,
        size: 24,
        space: 64,
        grid: { show: false },
        values: (_, times) => times.map((time) => new Date(time * 1000).toTimeString().slice(0, 5)),
      },
      {
        ...axis,
        size: 60,
        grid: { stroke: color("--line"), width: 1 },
        splits: (_plot, _axis, _lowest, top) => [0, top / 2, top],
        values: (_, values) => values.map((value) => (value ? chart.format(value) : "0")),
      },
    ],
    series: [{}, ...chart.lines.map((_, place) => toSeries(PENS[place]))],
    hooks: { setCursor: [({ cursor, over }) => over.matches(":hover") && onPoint(cursor.idx ?? undefined)] },
  };
}

/** `position` is the place in `times` to mark, if any. `onPoint` receives the place under the pointer. */
export function Plot({ chart, times, position, label, onPoint }) {
  const element = useRef(null);
  const plot = useRef(null);
  useLayoutEffect(() => {
    plot.current = uPlot(buildOptions(element.current, chart, onPoint), [[], ...chart.lines.map(() => [])], element.current);
    const redraw = () => plot.current.setSize({ width: element.current.clientWidth, height: HEIGHT });
    const observer = new ResizeObserver(redraw);
    const scheme = matchMedia("(prefers-color-scheme: dark)");
    observer.observe(element.current);
    scheme.addEventListener("change", redraw);
    return () => {
      observer.disconnect();
      scheme.removeEventListener("change", redraw);
      plot.current.destroy();
    };
  }, []);
  useLayoutEffect(() => {
    plot.current.setData([times, ...chart.lines.map(({ points }) => points.map((point) => point?.value ?? null))]);
  }, [chart]);
  useLayoutEffect(() => {
    // uPlot calculates its scales in a microtask.
    queueMicrotask(() => {
      const left = position === undefined ? -10 : plot.current.valToPos(times[position], "x");
      plot.current.setCursor({ left, top: 0 }, false);
    });
  }, [position, chart]);
  return html`<div class="plot" ref=${element} role="img" aria-label=${label} onPointerLeave=${() => onPoint(undefined)} />`;
}
