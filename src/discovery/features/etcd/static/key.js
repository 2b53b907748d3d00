/** @file One key: its value, its lease and its revisions. */
import { Button } from "../../ui/static/components/actions.js";
import { copy } from "../../ui/static/components/dialog.js";
import { Columns, Facts, Headline, Tabs } from "../../ui/static/components/page.js";
import { number } from "../../ui/static/core/format.js";
import { html, useMemo } from "../../ui/static/core/html.js";
import { withParams } from "../../ui/static/core/router.js";
import { Lines } from "../../ui/static/keys/lines.js";
import { describeValue, fromBase64, listHexLines } from "../../ui/static/keys/values.js";
import { EtcdPage, formatSize, keysLink, listParents, useEtcd } from "./shared.js";

const toLines = (text) => text.split(/\r?\n/).map((line, position) => ({ label: position + 1, text: line }));

function Value({ base64, wanted }) {
  const { format, text, lines } = useMemo(() => describeValue(base64), [base64]);
  const views = { JSON: ["JSON", "Text", "Hex"], text: ["Text", "Hex"], binary: ["Hex"] }[format];
  const view = views.includes(wanted) ? wanted : views[0];
  const shown = useMemo(() => {
    if (view === views[0]) return lines;
    return view === "Hex" ? listHexLines(fromBase64(base64)) : toLines(text);
  }, [lines, view]);
  return html`
    <${Tabs} tabs=${views.map((id) => ({ id, label: id }))} current=${view} href=${(id) => withParams({ view: id })}>
      <${Button} label=${format === "binary" ? "Copy Base64" : "Copy"} shortcut="y" kind="etcd-copy"
        run=${() => copy(text ?? base64)} />
    <//>
    <div class="etcd-value"><${Lines} lines=${shown} /></div>`;
}

function Revisions({ versions, selected }) {
  const renderVersion = (version) => html`
    <a href=${withParams({ revision: version === versions[0] ? "" : String(version.ModRevision) })}
      aria-current=${version === selected && "page"}>
      <span class="link">${number(version.ModRevision)}</span><span class="quiet">${formatSize(version.Size)}</span>
    </a>`;
  const { Lease, CreateRevision } = selected ?? versions[0];
  const omitted = versions.at(-1).Version - 1;
  const facts = [
    ["Lease", Lease ? html`<a class="link" href=${keysLink({ lease: Lease })}><code>${Lease}</code></a>` : "None"],
    ["Created", `at revision ${number(CreateRevision)}`],
    [
      "Revisions",
      html`<div class="etcd-revisions">${versions.map(renderVersion)}</div>`,
      omitted > 0 && `and ${number(omitted)} earlier, compacted or not listed`,
    ],
  ];
  return html`<${Facts} facts=${facts} />`;
}

function describeVersion({ Version, ModRevision, Size }, latest) {
  const share = Version === latest.Version ? `Version ${number(Version)}` : `Earlier version ${Version} of ${latest.Version}`;
  return `${share}, written at revision ${number(ModRevision)}, has ${formatSize(Size)}.`;
}

export function Key({ params }) {
  const [key, revision] = [params.get("key"), params.get("revision")];
  const heading = { title: key, bold: key, parents: listParents(key) };

  function renderPage({ Versions: versions, Value: base64 = "" }) {
    if (!versions?.length) return html`<${Headline} ...${heading} text=" does not exist." />`;
    const selected = versions.find(({ ModRevision }) => !Number(revision) || ModRevision === Number(revision));
    return html`
      <${Headline} ...${heading}>
        ${selected ? describeVersion(selected, versions[0]) : `Revision ${revision} is not among the latest ones of this key.`}
      <//>
      <${Columns} sideTitle="Lease and revisions" side=${html`<${Revisions} versions=${versions} selected=${selected} />`}>
        ${selected && html`<${Value} base64=${base64} wanted=${params.get("view")} />`}
      <//>`;
  }
  return html`<${EtcdPage} query=${useEtcd("value", { key, revision })}>${renderPage}<//>`;
}
