/** @file Changed lines between two texts. Source: Myers, "An O(ND) Difference Algorithm and Its Variations", section 3. */

const MAX_EDITS = 1000;
const CONTEXT_LINES = 8;
export const LINE_END = /\r\n?|\n/g;
const END_NAMES = { "\r\n": "CRLF", "\r": "CR", "\n": "LF" };
const WORDS = /[\p{L}\p{N}]+|./gsu;
const BYTE_ORDER_MARK = "\ufeff";

/**
 * Return the end of the shortest path of edits, or undefined if it is too long.
 * Each step has the edit (`kind`) at line `position`, the number `x` of old lines that it has passed, and the `previous` step.
 */
function findPath(before, after) {
  const furthest = new Map();
  for (let edits = 0; edits <= MAX_EDITS; edits++) {
    for (let diagonal = -edits; diagonal <= edits; diagonal += 2) {
      const left = furthest.get(diagonal - 1);
      const above = furthest.get(diagonal + 1);
      let step = { x: 0, kind: "", position: 0, previous: undefined };
      if (above && (!left || left.x < above.x))
        step = { x: above.x, kind: "added", position: above.x - diagonal - 1, previous: above };
      else if (left) step = { x: left.x + 1, kind: "deleted", position: left.x, previous: left };
      while (step.x < before.length && before[step.x] === after[step.x - diagonal]) step.x++;
      if (step.x >= before.length && step.x - diagonal >= after.length) return step;
      furthest.set(diagonal, step);
    }
  }
  return undefined;
}

/** Return the edits with the fewest lines, or undefined if there are very many. */
function findFewestEdits(before, after) {
  let step = findPath(before, after);
  if (!step) return undefined;
  const edits = { deleted: [], added: [] };
  for (; step.previous; step = step.previous) edits[step.kind].push(step.position);
  return edits;
}

/** Return edits that keep each line whose text occurs later among the old lines, unless that skips very many of them. */
function estimateEdits(before, after) {
  const positions = Map.groupBy([...before.keys()].reverse(), (x) => before[x]);
  const [kept, added] = [new Set(), []];
  let next = 0;
  for (const [y, line] of after.entries()) {
    const candidates = positions.get(line) ?? [];
    while (candidates.at(-1) < next) candidates.pop();
    const x = candidates.at(-1);
    const continues = before[x + 1] === after[y + 1] && before[x + 2] === after[y + 2];
    if (x !== undefined && (x - next <= CONTEXT_LINES || continues)) {
      kept.add(x);
      next = x + 1;
    } else added.push(y);
  }
  return { deleted: [...before.keys()].filter((x) => !kept.has(x)), added };
}

/** Return how many items are equal at the start and at the end of two lists. */
function measureCommonEnds(before, after) {
  const shorter = Math.min(before.length, after.length);
  let [start, end] = [0, 0];
  while (start < shorter && before[start] === after[start]) start++;
  while (start + end < shorter && before.at(-1 - end) === after.at(-1 - end)) end++;
  return [start, end];
}

/** Return the positions of the deleted and added lines. Of equal lines, those count as untouched that have kept their place. */
function findEdits(before, after) {
  const [start, end] = measureCommonEnds(before, after);
  const [old, draft] = [before, after].map((lines) => lines.slice(start, lines.length - end));
  let { deleted, added } = findFewestEdits(old, draft) ?? estimateEdits(old, draft);
  const replaced = [...old.keys()].filter((x) => old[x] !== draft[x]);
  if (old.length === draft.length && replaced.length <= deleted.length) deleted = added = replaced;
  return { deleted: new Set(deleted.map((x) => start + x)), added: new Set(added.map((y) => start + y)) };
}

const findMark = (text) => (text?.startsWith(BYTE_ORDER_MARK) ? BYTE_ORDER_MARK : "");

/** Return the text as a text area holds it: with LF, and without the invisible byte order mark. */
export const toDraft = (text) => text.slice(findMark(text).length).replace(LINE_END, "\n");

/**
 * Return the draft with the line ends and the byte order mark of the old text.
 * A new line ends like the one that it replaces, or like the first.
 */
export function restoreLineEnds(oldText, draft) {
  const mark = findMark(oldText);
  if (!oldText?.includes("\r")) return findMark(draft) ? draft : mark + draft;
  const oldEnds = oldText.match(LINE_END);
  const lines = toDraft(draft).split("\n");
  const { deleted, added } = findEdits(toDraft(oldText).split("\n"), lines);
  const ends = [];
  for (let x = 0, y = 0; y < lines.length - 1; y++) {
    while (deleted.has(x) && !added.has(y)) x++;
    const isInserted = added.has(y) && !deleted.has(x);
    ends[y] = oldEnds[isInserted ? 0 : x++] ?? oldEnds[0];
    // CR and the LF of an empty line would become one line end.
    if (ends[y - 1] + lines[y] + ends[y] === "\r\n") ends[added.has(y) ? y : y - 1] = "\r\n";
  }
  return (mark || findMark(draft)) + lines.map((line, y) => line + (ends[y] ?? "")).join("");
}

/** Return the names of what is invisible in the text, such as "CRLF". Plain LF is not named. */
export function nameLineEnds(text) {
  const ends = text.includes("\r") ? new Set(text.match(LINE_END)) : [];
  return [findMark(text) && "BOM", ...[...ends].map((end) => END_NAMES[end])].filter(Boolean);
}

/** Replace the lines that are far from all changes by an ellipsis. */
function omitDistant(lines) {
  const isNear = new Uint8Array(lines.length);
  for (const [position, line] of lines.entries()) {
    if (line.kind) isNear.fill(1, Math.max(0, position - CONTEXT_LINES), position + CONTEXT_LINES + 1);
  }
  return lines.flatMap((line, position) => (isNear[position] ? line : isNear[position - 1] ? { label: "…", text: "" } : []));
}

/** Set `changed` of the lines that replace each other to the start and end of the part in which they differ. */
function markChanges(lines) {
  const kinds = lines.map(({ kind = " " }) => kind[0]).join("");
  for (const { index, 1: deleted, 2: added } of kinds.matchAll(/(d+)(a*)/g)) {
    for (let offset = 0; offset < deleted.length && added.length === deleted.length; offset++) {
      const pair = [lines[index + offset], lines[index + deleted.length + offset]];
      const [old, draft] = pair.map(({ text }) => text.match(WORDS) ?? []);
      const [start, end] = measureCommonEnds(old, draft);
      const [head, tail] = [old.slice(0, start), old.slice(old.length - end)].map((words) => words.join("").length);
      if (head || tail) for (const line of pair) line.changed = [head, line.text.length - tail];
    }
  }
  return lines;
}

/** Return the lines to show, and how many of them change. If only the end of a line differs, its `remark` names that. */
export function compareTexts(oldText, newText) {
  const [before, after] = [oldText, newText].map((text) => (text ? text.split(LINE_END) : []));
  const [oldEnds, newEnds] = [oldText, newText].map((text) => text?.match(LINE_END) ?? []);
  const { deleted, added } = findEdits(before, after);
  const isMarkChanged = findMark(oldText) !== findMark(newText);
  const toLine = (label, kind, text, remark = isMarkChanged && findMark(text) && "BOM") => ({ label, kind, text, remark });
  const lines = [];
  let changedEnds = 0;
  for (let x = 0, y = 0; x < before.length || y < after.length;) {
    if (deleted.has(x)) lines.push(toLine("−", "deleted", before[x++]));
    else if (added.has(y)) lines.push(toLine("+", "added", after[y++]));
    else if (oldEnds[x] && newEnds[y] && oldEnds[x] !== newEnds[y]) {
      lines.push(
        toLine("−", "deleted", before[x], END_NAMES[oldEnds[x++]]),
        toLine("+", "added", after[y], END_NAMES[newEnds[y++]]),
      );
      changedEnds++;
    } else lines.push({ label: ++y, text: before[x++] });
  }
  return { lines: omitDistant(markChanges(lines)), changes: Math.max(deleted.size, added.size) + changedEnds };
}
