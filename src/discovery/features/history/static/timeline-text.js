/** @file Text formatting for a timeline's times and summaries. */
import { now } from "../../ui/static/core/api.js";
import { capitalize, count, number } from "../../ui/static/core/format.js";
import { PROBLEMS, stateWords } from "../../ui/static/core/health.js";
import { isProblem, joinEqual, SECOND } from "./timeline-segments.js";

const UNITS = { day: 86_400, hour: 3600, minute: 60, second: 1 };

export const formatDay = (time) => new Date(time / 1000).toLocaleDateString("en-GB", { day: "numeric", month: "short" });

export const formatClock = (time, hasSeconds = false) => new Date(time / 1000).toTimeString().slice(0, hasSeconds ? 8 : 5);

/** Return "03:12" for today, and "1 Dec 03:12" for other days. A time that occurs twice that day also gets its zone. */
export function formatTime(time, hasSeconds = false) {
  const date = new Date(time / 1000);
  const isToday = date.toDateString() === new Date(now()).toDateString();
  const isRepeated = [-1, 1].some((hours) => formatClock(time + hours * UNITS.hour * SECOND) === formatClock(time));
  const zone = isRepeated && date.toTimeString().split(" ")[1];
  return [!isToday && formatDay(time), formatClock(time, hasSeconds), zone].filter(Boolean).join(" ");
}

/** Format a duration in the largest unit that fits at least twice, such as "90 minutes". */
function formatLength(length) {
  if (length < SECOND) return "less than a second";
  const [unit, seconds] = Object.entries(UNITS).find(([, size]) => size === 1 || length >= 2 * size * SECOND);
  return count(Math.floor(length / SECOND / seconds), unit);
}

const hasInstance = ({ state, total }) => state !== "gap" && total > 0;
const lengthOf = ({ start, end }) => end - start;
const findLongest = (spans) => spans.reduce((best, span) => (lengthOf(span) > lengthOf(best) ? span : best));
const sum = (values) => values.reduce((total, value) => total + value, 0);
const countTimes = (times) => ["once", "twice"][times - 1] ?? `${number(times)} times`;
const nameState = (state) => capitalize(stateWords(state));

/** Return a phrase such as "was critical" or "had a warning". `verb` is "was" or "were". */
export const pastPredicate = (state, verb) => (state === "warning" ? "had a warning" : `${verb} ${stateWords(state)}`);

/** Return a short description of a segment's state. */
export function describeSegment({ state, isCombined, affected, possible, total }) {
  if (state === "gap") return "not recorded";
  if (state === "absent") return "not registered";
  const share = total > 1 ? `${possible > affected ? "at least " : ""}${number(affected)} of ${number(total)} ` : "";
  return `${share}${stateWords(state)}${isCombined ? " at times" : ""}`;
}

function describeShare({ affected, possible, total }) {
  return total > 1 ? `, on ${possible > affected ? "at least" : "up to"} ${number(affected)} of ${number(total)} instances` : "";
}

/** Return a phrase such as "14 minutes since 03:12". It says "at least" if the episode touches a gap or the timeline's edge. */
function describeEpisode(episode, { episodes, isLive }) {
  const place = episodes.indexOf(episode);
  const lasts = isLive && place === episodes.length - 1;
  const neighbours = [episodes[place - 1], ...(lasts ? [] : [episodes[place + 1]])];
  const isCut = neighbours.some((other) => !other || other.state === "gap") && lengthOf(episode) >= SECOND;
  const length = `${isCut ? "at least " : ""}${formatLength(lengthOf(episode))}`;
  return `${length} ${lasts ? "since" : "from"} ${formatTime(episode.start)}${describeShare(episode)}`;
}

/** Return a sentence that summarizes the episodes in one state, or an empty string if there are none. */
function describeState(state, timeline) {
  const episodes = timeline.episodes.filter((episode) => episode.state === state);
  if (!episodes.length) return "";
  const [name, last] = [nameState(state), episodes.at(-1)];
  const lasts = timeline.isLive && last === timeline.episodes.at(-1);
  const periods = timeline.periods.filter(({ row }) => row.State === state);
  // Report a count instead of a duration, because merged periods include time in which the checks were passing.
  if (periods.some(({ row }) => row.Count > 1)) {
    const times = number(sum(periods.map(({ row }) => row.Count)));
    const end = lasts ? "now" : formatTime(last.end);
    const share = describeShare(joinEqual(episodes)[0]);
    return `Checks ${pastPredicate(state, "were")} ${times} times between ${formatTime(episodes[0].start)} and ${end}${share}.`;
  }
  if (episodes.length === 1) return `${name} for ${describeEpisode(last, timeline)}.`;
  if (lasts) return `${name} for ${describeEpisode(last, timeline)}, and ${countTimes(episodes.length - 1)} before.`;
  return `${name} ${countTimes(episodes.length)}, the longest for ${describeEpisode(findLongest(episodes), timeline)}.`;
}

/** Return a sentence about the times without any instance between two registrations, or an empty string if there are none. */
function describeAbsences(timeline) {
  const { episodes, periods } = timeline;
  const between = episodes.slice(episodes.findIndex(hasInstance), episodes.findLastIndex(hasInstance));
  const absences = between.filter(({ state }) => state === "absent");
  if (!absences.length) return "";
  if (periods.some(({ state }) => state === "partly deregistered"))
    return `Not registered at times between ${formatTime(absences[0].start)} and ${formatTime(absences.at(-1).end)}.`;
  const times = absences.length > 1 ? ` ${countTimes(absences.length)}, the longest` : "";
  return `Not registered${times} for ${describeEpisode(findLongest(absences), timeline)}.`;
}

function describeProblems(timeline) {
  const { episodes, isLive } = timeline;
  const absences = describeAbsences(timeline);
  const worst = PROBLEMS.find((state) => episodes.some((episode) => episode.state === state));
  if (!worst) return absences || (episodes.some(hasInstance) ? "No problem was recorded." : "No instance was recorded.");
  const present = episodes.at(-1);
  const isOther = isLive && isProblem(present) && present.state !== worst;
  return [isOther && describeState(present.state, timeline), describeState(worst, timeline), absences].filter(Boolean).join(" ");
}

function describeLimits({ episodes, gaps: [{ end: start }], from }) {
  const gaps = episodes.filter(({ state }) => state === "gap");
  const missing = sum(gaps.map((gap) => Math.max(0, gap.end - Math.max(gap.start, start))));
  const lastRegistered = episodes.at(-1).state === "absent" && episodes.findLast(hasInstance);
  return [
    lastRegistered && `Registered until ${formatTime(lastRegistered.end)}.`,
    start > from && `Nothing is recorded before ${formatTime(start)}.`,
    missing > 0 && `Not recorded for ${formatLength(missing)}.`,
  ];
}

/** Return two strings: a summary of the timeline's problems, and a note about the times for which it has no data. */
export const describeTimeline = (timeline) => [describeProblems(timeline), describeLimits(timeline).filter(Boolean).join(" ")];
