/** @file API requests for a key's versions, and for deleted keys. */
import { read, useLoad, usePoll } from "../../ui/static/core/api.js";
import { useRef } from "../../ui/static/core/html.js";

const PAGE_ROWS = 20;
const MAX_GAPS = 10_000;
const MAX_ROWS = 10_000;
const RECENT_ROWS = 1000;
/** Limit for a directory such as a queue, whose deletions never pause. */
const MAX_KEYS = 50_000;
/** Longest pause within one deletion. The UI and the CLI delete a large directory in several transactions. */
const DELETION_PAUSE_MS = 10_000;

/** Return the request path for a table. Parameters that are null or undefined are omitted. */
function toTarget(table, params) {
  return `history/${table}?${new URLSearchParams(Object.entries(params).filter(([, value]) => (value ?? null) !== null))}`;
}

/** Fetch a page of versions, along with the next `older` version and the `gaps` in that period. */
async function readPage(key, agent, until, cursor, signal) {
  const page = await read(toTarget("kv", { key, agent, until, cursor, limit: PAGE_ROWS }), signal);
  const next = page.More ? await read(toTarget("kv", { key, until, cursor: page.Cursor, limit: 1 }), signal) : undefined;
  const [older] = next?.Rows ?? [];
  const [since, end] = [older?.Time, cursor ? page.Rows[0]?.Time : until];
  // If the clock was set back, the older version has the later time.
  const period = { since: Date.parse(since) > Date.parse(end) ? end : since, until: end };
  const { Rows: gaps } = await read(toTarget("gaps", { agent, ...period, limit: MAX_GAPS }), signal);
  // Skip `overwritten` gaps, which may belong to other keys. If this key lost a version, its next version has `AfterGap`.
  return { ...page, older, gaps: gaps.filter((gap) => gap.Tables.includes("kv") && gap.Reason !== "overwritten") };
}

/**
 * Return a query for a page of versions. It polls only the newest version's metadata, and reloads the first page when that
 * changes.
 */
export function useVersions(key, until, cursor) {
  const head = usePoll(toTarget("kv", { key, limit: 1, keys: "", optional: "" }));
  const { Node: agent, Recorded: isRecorded, Rows: [newest] = [], StoppedSeconds: stopped } = head.data ?? {};
  const isOff = head.data && (!agent || !isRecorded);
  const changes = until || cursor ? [] : [newest?.Sequence, stopped === undefined];
  const name = agent && !isOff ? JSON.stringify([key, until, cursor, ...changes]) : "";
  const query = useLoad(name, (signal) => readPage(key, cursor ? undefined : agent, until, cursor, signal));
  // Keep showing the previous page while the next one loads.
  const latest = useRef(undefined);
  const page = (latest.current = query.data ?? latest.current);
  if (isOff) return head;
  return { ...(head.error ? head : query), data: page && { ...page, isNewest: page.Rows[0]?.Sequence === newest?.Sequence } };
}

const isSameDeletion = (newer, row) =>
  Boolean(newer) &&
  newer.Author?.AccessorID === row.Author?.AccessorID &&
  Date.parse(newer.Time) - Date.parse(row.Time) <= DELETION_PAUSE_MS;

/**
 * Return the recent deletions below `prefix`, newest first. Each is a list of the rows of keys that have not been written since.
 * `since` is the time of the oldest change that was examined, if there are older ones.
 */
export async function readDeletions(prefix, signal) {
  const seen = new Set();
  let page = await read(toTarget("kv", { prefix, keys: "", optional: "", limit: RECENT_ROWS }), signal);
  const deletions = [];
  for (;;) {
    for (const row of page.Rows) {
      if (seen.has(row.Key)) continue;
      seen.add(row.Key);
      if (row.Action !== "deleted") continue;
      if (isSameDeletion(deletions.at(-1)?.at(-1), row)) deletions.at(-1).push(row);
      else deletions.push([row]);
    }
    // Continue until the last deletion is complete, so that a restore does not leave out some of its keys.
    const last = page.Rows.at(-1);
    const lastDeleted = deletions.at(-1)?.at(-1);
    const isCut = !last || Date.parse(lastDeleted?.Time) - Date.parse(last.Time) <= DELETION_PAUSE_MS;
    const isDone = !page.More || !isCut || (last && seen.size > MAX_KEYS);
    if (isDone) return { deletions, agent: page.Node, since: page.More && last.Time };
    page = await read(toTarget("kv", { prefix, keys: "", cursor: page.Cursor, limit: MAX_ROWS }), signal);
  }
}

/** Return the version before each of the `deletions`. Leave out those that are not certain. */
export async function readDeletedVersions(prefix, deletions, agent) {
  const times = deletions.map((row) => row.Time).sort();
  const period = { prefix, agent, since: times[0], until: times.at(-1), "with-start": "", limit: MAX_ROWS };
  const wanted = new Map(deletions.filter((row) => !row.AfterGap).map((row) => [row.Key, row.Sequence]));
  const versions = [];
  let page = { More: true, Cursor: "" };
  while (page.More) {
    page = await read(toTarget("kv", { ...period, cursor: page.Cursor }));
    for (const row of page.Rows) {
      if (row.Sequence < wanted.get(row.Key) && wanted.delete(row.Key) && row.Action !== "deleted") versions.push(row);
    }
  }
  return versions;
}
