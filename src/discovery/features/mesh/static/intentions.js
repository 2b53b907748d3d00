/** @file Intentions: which services may connect. */
import { Actions } from "../../ui/static/components/actions.js";
import { editIntention, IntentionList } from "./intention-list.js";
import { FilterInput, Headline, Loaded, Tabs } from "../../ui/static/components/page.js";
import { useWatch } from "../../ui/static/core/api.js";
import { count } from "../../ui/static/core/format.js";
import { html } from "../../ui/static/core/html.js";
import { link, withParams } from "../../ui/static/core/router.js";

const CREATE = { label: "New intention", shortcut: "n", kind: "main", run: () => editIntention() };

export default function Intentions({ params }) {
  const access = params.get("access") ?? "";
  const filter = (params.get("filter") ?? "").toLowerCase();
  const matches = ({ SourceName, DestinationName }) => `${SourceName} ${DestinationName}`.toLowerCase().includes(filter);

  function renderPage(intentions) {
    const select = (action) => intentions.filter((intention) => !action || intention.Action === action);
    const tabs = Object.entries({ "": "All", allow: "Allow", deny: "Deny" }).map(([id, label]) => ({
      id,
      label,
      total: select(id).length,
    }));
    const subject = intentions.length
      ? count(intentions.length, "intention decides", "intentions decide")
      : "No intention decides";
    return html`
      <${Headline} title="Intentions" text="${subject} which services may connect."
        actions=${html`<${Actions} actions=${[CREATE]} needs=${[]} />`}>
        The first one that matches applies. Without a match, the default policy does.
      <//>
      <${Tabs} tabs=${[...tabs, { id: "config", label: "Configuration" }]} current=${access}
        href=${(id) => (id === "config" ? link(id) : withParams({ access: id }))}>
        <${FilterInput} label="Filter by service" />
      <//>
      <${IntentionList} intentions=${select(access).filter(matches)} view=${String(params)} />`;
  }
  return html`<${Loaded} query=${useWatch("connect/intentions")}>${renderPage}<//>`;
}
