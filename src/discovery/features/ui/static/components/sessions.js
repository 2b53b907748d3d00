/** @file Sessions and the locks that they hold. */
import { confirmAction, curl, requireUnchanged } from "../actions/confirm.js";
import { path, read, send, usePoll, useWatch } from "../core/api.js";
import { count } from "../core/format.js";
import { html } from "../core/html.js";
import { fitsInPath, keyLink } from "../core/router.js";
import { Actions, rule } from "./actions.js";
import { List } from "./list.js";
import { Empty, ErrorNotice, Loaded } from "./page.js";

const LOCKS = "internal/ui/locks";

const heldKeys = (locks, session) => (locks?.Locks ?? []).filter((lock) => lock.Session === session.ID).map((lock) => lock.Key);

async function destroy(session) {
  const target = path`session/destroy/${session.ID}`;
  const keys = heldKeys(await read(LOCKS), session);
  confirmAction({
    title: `Destroy the session ${session.Name || session.ID}?`,
    text: `This ${session.Behavior === "delete" ? "deletes" : "releases"} ${count(keys.length, "locked key")}.`,
    items: keys,
    verb: "Destroy session",
    isDestructive: true,
    async check() {
      requireUnchanged(
        heldKeys(await read(LOCKS), session).every((key) => keys.includes(key)),
        "its locks have",
      );
    },
    steps: () => [{ command: curl(target), run: () => send("PUT", target) }],
  });
}

const renderRow = (session, keys) => html`
  <span class="name cut" title=${session.ID}>${session.Name || session.ID}</span>
  <span class="cut quiet">${session.Node}${session.TTL && `, TTL ${session.TTL}`}</span>
  <span class="cut quiet" title=${keys.join("\n")}>
    ${keys.length ? html`<a class="link" href=${keyLink(keys[0])}>${keys[0]}</a>` : "No lock"}
    ${keys.length > 1 && ` +${keys.length - 1}`}
  </span>
  <${Actions} actions=${[{ label: "Destroy", run: () => destroy(session) }]} needs=${[rule("session", session.Node)]} />`;

/** Sessions of a node, or of all nodes. */
export function Sessions({ node }) {
  const hasNodePath = node && fitsInPath(node);
  const target = hasNodePath ? path`session/node/${node}` : "session/list";
  const toItems = (session) => (!node || hasNodePath || session.Node === node ? [{ ...session, key: session.ID }] : []);
  const locks = usePoll(LOCKS);
  const renderList = (sessions) => html`
    <${ErrorNotice} query=${locks} />
    <${List} items=${(sessions ?? []).flatMap(toItems)} label="Sessions" kind="plain"
      headings=${{ name: "Session", node: "Node", locks: "Locks", actions: "" }}
      renderRow=${(session) => renderRow(session, heldKeys(locks.data, session))}>
      <${Empty} text="There are no sessions, so no locks are held." needs="session:read" />
    <//>`;
  return html`<${Loaded} query=${useWatch(target, { isSecondary: true })} isPart>${renderList}<//>`;
}
