/** @file Recently deleted keys and directories, each with a button that restores their last values. */
import { confirmAction, Conflict } from "../../ui/static/actions/confirm.js";
import { Actions, rule } from "../../ui/static/components/actions.js";
import { ErrorNotice } from "../../ui/static/components/page.js";
import { usePoll } from "../../ui/static/core/api.js";
import { count } from "../../ui/static/core/format.js";
import { html, loadStyle } from "../../ui/static/core/html.js";
import { keyLink, navigate } from "../../ui/static/core/router.js";
import { parentFolder, replaceEntry } from "../../ui/static/keys/requests.js";
import { describeAuthor } from "./authors.js";
import { readDeletedVersions, readDeletions } from "./key-requests.js";
import { parseTime } from "./timeline-segments.js";
import { formatTime } from "./timeline-text.js";

await loadStyle(import.meta.resolve("./key-versions.css"));

/** Return the only key of the rows, or the deepest directory that contains all of them. */
function findCommonName(rows) {
  let name = rows[0].Key;
  if (rows.length > 1 && !name.endsWith("/")) name = parentFolder(name);
  for (const { Key } of rows) while (!Key.startsWith(name)) name = parentFolder(name);
  return name;
}

async function restoreVersion({ Key, Value, Flags }) {
  if (await replaceEntry({ Key }, { Value, Flags })) throw new Conflict(`${Key} exists again, and was not changed.`);
}

async function restore(name, rows, agent) {
  const versions = await readDeletedVersions(name, rows, agent);
  if (!versions.length) throw new Error("The history does not have the values that were deleted.");
  const unknown = rows.length - versions.length;
  confirmAction({
    title: `Restore ${count(versions.length, "key")}?`,
    text: "The keys get their last values and flags, but no locks. Existing keys are not overwritten.",
    remains: unknown ? `The history does not have the last value of ${count(unknown, "other deleted key")}.` : "",
    items: versions.map(({ Key }) => Key).sort(),
    verb: `Restore ${count(versions.length, "key")}`,
    steps: () => versions.map((version) => ({ run: () => restoreVersion(version) })),
    onDone: () => navigate(keyLink(name)),
  });
}

function Deletion({ rows, agent }) {
  const name = findCommonName(rows);
  const [{ Key, Time, Author }] = rows;
  const title = rows.length > 1 ? `${count(rows.length, "key")}${name && " under "}${name}` : name;
  return html`
    <li class="version-summary">
      <p>
        <a class="link" href=${keyLink(name)}>${title}</a>${" "}
        <span class="quiet">deleted ${formatTime(parseTime(Time), true)} ${describeAuthor(Author)}</span>
      </p>
      <${Actions} actions=${[{ label: "Restore", run: () => restore(name, rows, agent) }]} needs=${[rule("key", Key)]} />
    </li>`;
}

/** Deletions below the directory `name`. Unless it `isPage`, the list appears only if it has any. */
export default function DeletedKeys({ name, isPage }) {
  const query = usePoll(`deleted keys in ${name}`, (signal) => readDeletions(name, signal));
  const { deletions, agent, since } = query.data ?? {};
  if (!isPage && !deletions?.length) return null;
  const period = since ? `since ${formatTime(parseTime(since), true)}` : "in the history";
  const scope = `No ${deletions?.length ? "other " : ""}deletion ${period} is visible to this token.`;
  return html`
    <section class="key-versions deleted-keys" aria-label="Deleted keys">
      ${!isPage && html`<header><h2>Deleted keys</h2></header>`}
      <div class="scroll">
        <${ErrorNotice} query=${query} />
        <ol>${deletions?.map((rows) => html`<${Deletion} key=${rows[0].Sequence} rows=${rows} agent=${agent} />`)}</ol>
        ${deletions && html`<p class="quiet">${scope}</p>`}
      </div>
    </section>`;
}
