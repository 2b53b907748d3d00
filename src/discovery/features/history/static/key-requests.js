/** @file API requests for a key's versions. */
import { read, useLoad, usePoll } from "../../ui/static/core/api.js";
import { useRef } from "../../ui/static/core/html.js";

const PAGE_ROWS = 20;
const MAX_GAPS = 10_000;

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
