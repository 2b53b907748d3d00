/** @file The syntax of all filters: words, `field:value`, `meta:name=value`, quotes around a value, and `-` to exclude. */

const TERM = /(-?)(?:(status|tag|meta):)?(?:([^\s"=]+=)?"((?:\\.|[^"\\])*)"?|(\S*))/gs;

const FIELDS = {
  status: (row) => [row.state, row.summary?.Impact],
  tag: (row) => row.tags,
  meta: (row) => row.meta?.flatMap((pair) => [pair, pair.split("=")[0]]),
  any: ({ id, key, node, address, problem, tags = [], meta = [], texts }) =>
    texts ?? [id ?? key, node, address, problem?.Node, problem?.ServiceName, ...tags, ...meta],
};

function toCondition([, minus, field, name = "", quoted, word]) {
  const text = word ?? name + quoted.replace(/\\(.)/gs, "$1");
  const matches = (value) => (field ? value?.toLowerCase() === text : value?.toLowerCase().includes(text));
  return text ? (row) => (FIELDS[field ?? "any"](row) ?? []).some(matches) !== Boolean(minus) : [];
}

/** Return the rows that match all terms. A field must match as a whole. Other words are searched for in `texts`, if it exists. */
export function filterRows(rows, filter) {
  const conditions = [...(filter ?? "").toLowerCase().matchAll(TERM)].flatMap(toCondition);
  return rows.filter((row) => conditions.every((matches) => matches(row)));
}

/** Return the term for the rows whose field has this value. */
export const toTerm = (field, value) => `${field}:${/[\s"]/.test(value) ? `"${value.replace(/["\\]/g, "\\$&")}"` : value}`;
