/** @file Filter of lists. All words must match. A word may start with a field such as `tag:`, and with `-` to exclude. */

const FIELDS = {
  status: (row) => [row.state],
  tag: (row) => row.tags,
  meta: (row) => row.meta,
  any: (row) => [row.id ?? row.key, row.node, row.address, row.problem?.Node, ...row.tags, ...row.meta],
};

function parseWord(word) {
  const [, minus, field = "any", text] = /^(-?)(?:(status|tag|meta):)?(.*)$/.exec(word);
  return (row) => !text || FIELDS[field](row).some((value) => value?.toLowerCase().includes(text)) !== Boolean(minus);
}

export function filterRows(rows, filter) {
  const conditions = (filter?.toLowerCase().match(/\S+/g) ?? []).map(parseWord);
  return rows.filter((row) => conditions.every((matches) => matches(row)));
}
