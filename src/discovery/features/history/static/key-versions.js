/** @file Paginated list of a key's earlier values. The URL holds the page (`until`, `cursor`) and the expanded `version`. */
import { Actions, rule } from "../../ui/static/components/actions.js";
import { ErrorNotice } from "../../ui/static/components/page.js";
import { Off } from "../../ui/static/components/parts.js";
import { now } from "../../ui/static/core/api.js";
import { count, listNames } from "../../ui/static/core/format.js";
import { html, loadStyle, useMemo, useState, useStore } from "../../ui/static/core/html.js";
import { route, setParams, withParams } from "../../ui/static/core/router.js";
import { Lines } from "../../ui/static/keys/lines.js";
import { parentFolder } from "../../ui/static/keys/requests.js";
import { compareValues, describeValue } from "../../ui/static/keys/values.js";
import { describeAuthor } from "./authors.js";
import { describeGap } from "./gaps.js";
import { useVersions } from "./key-requests.js";

await loadStyle(import.meta.resolve("./key-versions.css"));

const ACTIONS = { created: "created", modified: "written", deleted: "deleted", found: "first seen" };
const EXCERPT_LENGTH = 200;

function formatTime(time) {
  const date = new Date(time);
  return `${date.toLocaleDateString("en-GB", { day: "numeric", month: "short" })} ${date.toTimeString().slice(0, 8)}`;
}

/** Return a time in the local time zone, formatted for a `datetime-local` input. */
function toInputTime(time) {
  const date = new Date(time);
  return Number.isNaN(date.getTime())
    ? ""
    : new Date(date.getTime() - date.getTimezoneOffset() * 60_000).toISOString().slice(0, 16);
}

const exists = (version) => Boolean(version) && version.Action !== "deleted";

/** Return the first line that is not in the previous version. This is much cheaper than computing a diff. */
function findExcerpt(version, previous) {
  if (!exists(version)) return "";
  const { size, format, text, lines } = describeValue(version.Value);
  if (!text) return size ? `${count(size, "byte")}, ${format}` : "empty";
  const known = new Set(describeValue(previous?.Value).lines.map((line) => line.text));
  const line = lines.find((each) => !known.has(each.text) && /[^\s{[]/.test(each.text)) ?? lines[0];
  return line.text.trim().slice(0, EXCERPT_LENGTH);
}

function describeDifference(version, previous, changes) {
  if (!exists(version))
    return exists(previous) ? "The key was deleted. It had this value." : "The key was deleted. Its value is not known.";
  if (!exists(previous))
    return version.Action === "created" ? "The key was created with this value." : "No earlier value is known.";
  const flags = previous.Flags === version.Flags ? "" : ` The flags were ${previous.Flags}.`;
  return `${count(changes, "line differs", "lines differ")} from the version of ${formatTime(previous.Time)}.${flags}`;
}

/** Compare JSON in its indented form, because compact JSON is one long line. If only the layout differs, show that. */
function compareVersions(before, after) {
  const indent = ({ lines }) => ({ text: lines.map((line) => line.text).join("\n") });
  const indented = [before, after].some(({ format }) => format === "JSON") && compareValues(indent(before), indent(after));
  return indented.changes ? indented : compareValues(before, after);
}

function BaseInput({ versions, value, onChange }) {
  const renderOption = ({ Sequence, Time, Index }) =>
    html`<option value=${Sequence}>${formatTime(Time)}, index ${Index}</option>`;
  return html`
    <label class="quiet">Compare with
      <select value=${value} onChange=${(event) => onChange(event.target.value)}>
        <option value="">the previous version</option>${versions.map(renderOption)}
      </select>
    </label>`;
}

/** Diff against the previous version or one of `others`. A deletion has no value, so its button restores the one before it. */
function Details({ version, previous, others, isPresent, onRollBack }) {
  const [chosen, setChosen] = useState("");
  const base = others.find((each) => String(each.Sequence) === chosen) ?? previous;
  const [before, after] = useMemo(() => [base, version].map((each) => describeValue(each?.Value)), [base, version]);
  const { lines, changes } = useMemo(() => compareVersions(before, after), [before, after]);
  const target = [version, previous].find(exists);
  const rollBack = {
    label: target === version ? "Roll back to this version" : "Restore the deleted value",
    run: () => onRollBack({ ...target, title: `the version of ${formatTime(target.Time)}` }),
  };
  const author = describeAuthor(version.Author);
  const facts =
    exists(version) && `${count(after.size, "byte")}, ${after.format}, flags ${version.Flags}, index ${version.Index}.`;
  return html`
    <div class="version-details">
      <div class="version-summary">
        <p class="quiet">${describeDifference(version, base, changes)} ${facts} ${author && `Changed ${author}.`}</p>
        ${exists(version) && others.length > 0 && html`<${BaseInput} versions=${others} value=${chosen} onChange=${setChosen} />`}
        ${target && !isPresent && html`<${Actions} actions=${[rollBack]} needs=${[rule("key", version.Key)]} />`}
      </div>
      ${lines.length > 0 && html`<${Lines} lines=${lines} />`}
    </div>`;
}

function Version({ version, older, rows, isPresent, isOpen, onToggle, onRollBack }) {
  // After a gap, the older version is not necessarily the value that was deleted.
  const previous = version.AfterGap && !exists(version) ? undefined : older;
  const excerpt = useMemo(() => findExcerpt(version, previous), [version.Sequence, previous?.Sequence]);
  const others = rows.filter((row) => exists(row) && row !== version && row !== previous);
  return html`
    <li>
      <button class="version" aria-expanded=${isOpen} onClick=${onToggle}>
        <time datetime=${version.Time}>${formatTime(version.Time)}</time>
        <span class="quiet">${ACTIONS[version.Action]}</span>
        <code class="cut">${excerpt}</code>
        <span class="quiet">${isPresent && "current"}</span>
      </button>
      ${isOpen && html`<${Details} ...${{ version, previous, others, isPresent, onRollBack }} />`}
    </li>`;
}

const renderGap = (gap) => html`
  <li class="version-gap quiet">
    Gap from ${formatTime(gap.StartTime)} to ${formatTime(gap.EndTime)}: versions may be missing. ${describeGap(gap.Reason)}
  </li>`;

function Versions({ page, entry, params, onRollBack }) {
  const { Rows: rows, older, gaps, isNewest } = page;
  const gapsBefore = Map.groupBy(gaps, (gap) => rows.find((row) => row.Time <= gap.StartTime));
  const isPresent = (row) =>
    isNewest && row === rows[0] && entry?.Flags === row.Flags && entry.Value === row.Value && exists(row);
  function renderVersion(version, position) {
    const isOpen = params.get("version") === String(version.Sequence);
    const toggle = () => setParams({ version: isOpen ? "" : String(version.Sequence), ...pin(isOpen) });
    const next = rows[position + 1] ?? older;
    const since = next?.Time ?? page.Start;
    const hasOwnGap = version.AfterGap && !gaps.some((gap) => since < gap.EndTime && gap.EndTime <= version.Time);
    return html`
      ${gapsBefore.get(version)?.map(renderGap)}
      <${Version} key=${version.Sequence} version=${version} older=${next} rows=${rows} isPresent=${isPresent(version)}
        isOpen=${isOpen} onToggle=${toggle} onRollBack=${onRollBack} />
      ${hasOwnGap && renderGap({ StartTime: since, EndTime: version.Time, Reason: "overwritten" })}`;
  }
  // Pin the top of the list while a version is expanded, so that new versions cannot push it off the page.
  function pin(isClosing) {
    if (isClosing || params.has("cursor") || params.has("until")) return { top: "" };
    return { top: params.get("top") ?? new Date(Math.max(now(), ...rows.map((row) => Date.parse(row.Time) + 1))).toISOString() };
  }
  const olderPage = withParams({ cursor: page.Cursor, version: "", top: "" });
  const newestPage = withParams({ cursor: "", until: "", version: "", top: "" });
  return html`
    <ol>${rows.map(renderVersion)}${gapsBefore.get(undefined)?.map(renderGap)}</ol>
    <p class="version-pages">
      ${!isNewest && html`<a class="link" href=${newestPage}>Newest versions</a>`}
      ${page.More && html`<a class="link" href=${olderPage}>Older versions</a>`}
      ${
        !page.More &&
        html`<span class="quiet">
        ${rows.length ? "Older versions are not known" : "No version is known"}. The history begins on ${formatTime(page.Start)}.
      </span>`
      }
    </p>`;
}

function TimeInput({ until }) {
  function select({ target: { value } }) {
    // Include the whole selected minute.
    const end = value && new Date(Date.parse(value) + 59_999).toISOString();
    setParams({ until: end, cursor: "", version: "", top: "" });
  }
  // Set the value only when it differs, so that a partly typed date is not overwritten.
  const show = (input) => input && input.value !== toInputTime(until) && (input.value = toInputTime(until));
  return html`
    <label class="quiet">Up to <input type="datetime-local" max="9999-12-31T23:59" ref=${show} onChange=${select} /></label>`;
}

export default function KeyVersions({ name, entry, onRollBack }) {
  const { params } = useStore(route);
  const query = useVersions(name, params.get("top") ?? params.get("until"), params.get("cursor"));
  const page = query.data;
  const prefixes = `kv_prefixes = [${JSON.stringify(parentFolder(name) || name)}]`;
  if (page?.Unreachable?.length) {
    return html`<p class="quiet">Earlier values cannot be read now: no response from ${listNames(page.Unreachable)}.</p>`;
  }
  if (page && !page.Node) {
    const setting = `history { retention = "30d", ${prefixes} }`;
    return html`<${Off} text="To see earlier values, enable the history on a server:" setting=${setting} />`;
  }
  if (page?.Recorded === false) {
    const setting = `history { ${prefixes} }`;
    return html`<${Off} text="The history does not record this key. Add its prefix on ${page.Node}:" setting=${setting} />`;
  }
  if (!page && !query.error) return null;
  const hasPages = page?.More || params.has("cursor") || params.has("until");
  function rollBack(version) {
    setParams({ cursor: "", until: "", version: "", top: "" });
    onRollBack(version);
  }
  return html`
    <section class="key-versions" aria-label="Earlier values">
      <header>
        <h2>Earlier values</h2>
        ${hasPages && html`<${TimeInput} until=${params.get("until") ?? ""} />`}
      </header>
      <div class="scroll">
        <${ErrorNotice} query=${query} />
        ${page && html`<${Versions} ...${{ page, entry, params }} onRollBack=${rollBack} />`}
      </div>
    </section>`;
}
