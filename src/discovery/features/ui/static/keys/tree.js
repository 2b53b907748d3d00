/** @file Left column of Keys: the content of a directory, or the results of a search below it. */
import { List } from "../components/list.js";
import { Empty, FilterInput, Loaded } from "../components/page.js";
import { useKeySearch } from "../core/api.js";
import { number } from "../core/format.js";
import { html, useMemo } from "../core/html.js";
import { keyLink, withParams } from "../core/router.js";
import { isFolder, parentFolder } from "./requests.js";

const MAX_MATCHES = 500;
const EXCERPT_LEAD = 16;

/** Mark the first match, and show at most `lead` characters before it. */
function highlight(text, search, lead = Infinity) {
  const start = text.toLowerCase().indexOf(search.toLowerCase());
  const end = start + search.length;
  if (start < 0) return text;
  return html`
    <span>${text.slice(Math.max(0, start - lead), start)}<mark>${text.slice(start, end)}</mark>${text.slice(end)}</span>`;
}

function listMatches({ Matches = [], Truncated }) {
  return ["In names", "In values"].flatMap((title) => {
    const group = Matches.filter((match) => Boolean(match.InName) === (title === "In names"));
    const heading = {
      key: `\0${title}`,
      caption: "group",
      text: `${title}, ${Truncated ? "the first " : ""}${number(group.length)}`,
    };
    return group.length ? [heading, ...group.map((match) => ({ ...match, key: match.Key }))] : [];
  });
}

function SearchResults({ result, scope, current, onCursor }) {
  const items = useMemo(() => listMatches(result), [result.Matches]);
  function renderRow({ key, caption, text, InName, Excerpt = "" }) {
    if (caption) return html`<h2>${text}</h2>`;
    const href = withParams({ filter: result.text, below: `/${scope}` }, keyLink(key, true));
    return html`
      <a class="name cut" href=${href} aria-current=${key === current && "page"}>
        ${highlight(key, result.text)}
        ${!InName && html`<code class="cut quiet">${highlight(Excerpt, result.text, EXCERPT_LEAD)}</code>`}
      </a>`;
  }
  return html`
    <${List} items=${items} label="Results" kind="key" view=${result.text} renderRow=${renderRow} onCursor=${onCursor}>
      <${Empty} text="No name or value${scope && ` below ${scope}`} contains this text." />
    <//>`;
}

function FolderContent({ names, folder, current, onCursor }) {
  const items = useMemo(() => {
    const children = (names ?? [])
      .filter((key) => key !== folder)
      .map((key) => ({ key, text: key.slice(folder.length), isTree: isFolder(key) }));
    const parent = folder
      ? [{ key: parentFolder(folder), text: `Up to ${parentFolder(folder) || "all keys"}`, isParent: true }]
      : [];
    return [...parent, ...children.filter(({ key }) => isFolder(key)), ...children.filter(({ key }) => !isFolder(key))];
  }, [names]);
  const renderRow = ({ key, text, isParent }) => html`
    <a class="name cut ${isParent ? "quiet" : ""}" href=${keyLink(key)} aria-current=${key === current && "page"}>${text}</a>`;
  return html`<${List} items=${items} label="Keys" kind="key" renderRow=${renderRow} onCursor=${onCursor} />`;
}

/** `listing` is the query for the directory. The parameter `below` preserves the scope of a search while a result is open. */
export function Tree({ folder, current, listing, params, onCursor }) {
  const filter = params.get("filter") ?? "";
  const scope = params.get("below")?.slice(1) ?? folder;
  const search = useKeySearch(filter, scope, MAX_MATCHES);
  const renderData = (data) =>
    filter
      ? html`<${SearchResults} result=${data} scope=${scope} current=${current} onCursor=${onCursor} />`
      : html`<${FolderContent} names=${data} folder=${folder} current=${current} onCursor=${onCursor} />`;
  return html`
    <section class="tree">
      <${FilterInput} label="Search names and values${scope && ` in ${scope}`}" />
      <${Loaded} query=${filter ? search : listing} isPart>${renderData}<//>
    </section>`;
}
