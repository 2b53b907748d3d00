/** @file Intentions: which services may connect. */
import { Actions } from "../../ui/static/components/actions.js";
import { createIntention, DefaultPolicy, IntentionList } from "./intention-list.js";
import { FilterInput, Headline, Loaded, loginOr, Tabs } from "../../ui/static/components/page.js";
import { useWatch } from "../../ui/static/core/api.js";
import { filterRows } from "../../ui/static/core/filter.js";
import { count } from "../../ui/static/core/format.js";
import { agent, html } from "../../ui/static/core/html.js";
import { link, withParams } from "../../ui/static/core/router.js";

export default function Intentions({ params }) {
  const access = params.get("access") ?? "";
  const names = { SourceName: params.get("source") ?? "", DestinationName: params.get("destination") ?? "" };
  const hasNames = (intention) => Object.entries(names).every(([side, name]) => !name || intention[side] === name);
  const scope = [names.SourceName && `from ${names.SourceName}`, names.DestinationName && `to ${names.DestinationName}`];
  const create = { label: "New intention", shortcut: "n", kind: "main", run: () => createIntention(names) };
  const scopeNotice = html`
    ${" "}The list has only those ${scope.join(" ")}. <a href=${withParams({ source: "", destination: "" })}>Show all</a>`;
  const toRow = (intention) => ({ intention, texts: [intention.SourceName, intention.DestinationName] });
  const search = (intentions) => filterRows(intentions.map(toRow), params.get("filter")).map((row) => row.intention);

  function renderPage(intentions, { isFiltered }) {
    const select = (action) => intentions.filter(hasNames).filter((intention) => !action || intention.Action === action);
    const tabs = Object.entries({ "": "All", allow: "Allow", deny: "Deny" }).map(([id, label]) => ({
      id,
      label,
      total: select(id).length,
    }));
    const subject = intentions.length
      ? count(intentions.length, "intention decides", "intentions decide")
      : "No intention decides";
    const mayBeHidden = agent.hasAcls && !intentions.length;
    const text = isFiltered
      ? `The token may read ${count(intentions.length, "intention")}.`
      : `${subject} which services may connect.`;
    const headline = mayBeHidden ? loginOr("the intentions", { text: "There are no intentions to show." }) : { text };
    return html`
      <${Headline} title="Intentions" ...${headline}
        actions=${html`<${Actions} actions=${[create]} resource="intention" />`}>
        The first one that matches applies. <${DefaultPolicy} />${scope.some(Boolean) && scopeNotice}
      <//>
      <${Tabs} tabs=${[...tabs, { id: "config", label: "Configuration" }]} current=${access}
        href=${(id) => (id === "config" ? link(id) : withParams({ access: id }))}>
        <${FilterInput} label="Filter by service" />
      <//>
      <${IntentionList} intentions=${search(select(access))} view=${String(params)} />`;
  }
  return html`<${Loaded} query=${useWatch("connect/intentions")}>${renderPage}<//>`;
}
