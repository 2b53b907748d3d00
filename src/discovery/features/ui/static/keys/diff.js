/** @file Changed lines between two texts. Source: Myers, "An O(ND) Difference Algorithm and Its Variations", section 3. */

const MAX_EDITS = 1000;
const CONTEXT_LINES = 8;
export const LINE_END = /\r\n?|\n/g;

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

/** Return the positions of the deleted and added lines. If there are very many, all lines count as replaced. */
function findEdits(before, after) {
  let step = findPath(before, after);
  if (!step) return { deleted: new Set(before.keys()), added: new Set(after.keys()) };
  const edits = { deleted: new Set(), added: new Set() };
  for (; step.previous; step = step.previous) edits[step.kind].add(step.position);
  return edits;
}

/** Return the draft with the line ends of the old text. A new line ends like the one that it replaces, or like the first. */
export function restoreLineEnds(oldText, draft) {
  if (!oldText?.includes("\r")) return draft;
  const ends = oldText.match(LINE_END);
  const lines = draft.split(LINE_END);
  const { deleted, added } = findEdits(oldText.split(LINE_END), lines);
  for (let x = 0, y = 0; y < lines.length - 1; y++) {
    while (deleted.has(x) && !added.has(y)) x++;
    const isInserted = added.has(y) && !deleted.has(x);
    lines[y] += ends[isInserted ? 0 : x++] ?? ends[0];
  }
  return lines.join("");
}

/** Replace the lines that are far from all changes by an ellipsis. */
function omitDistant(lines) {
  const isNear = new Uint8Array(lines.length);
  for (const [position, line] of lines.entries()) {
    if (line.kind) isNear.fill(1, Math.max(0, position - CONTEXT_LINES), position + CONTEXT_LINES + 1);
  }
  return lines.flatMap((line, position) => (isNear[position] ? line : isNear[position - 1] ? { label: "…", text: "" } : []));
}

/** Return the lines to show, and how many of them change. */
export function compareTexts(oldText, newText) {
  const [before, after] = [oldText, newText].map((text) => (text ? text.split(LINE_END) : []));
  const { deleted, added } = findEdits(before, after);
  const lines = [];
  for (let x = 0, y = 0; x < before.length || y < after.length;) {
    if (deleted.has(x)) lines.push({ label: "−", kind: "deleted", text: before[x++] });
    else if (added.has(y)) lines.push({ label: "+", kind: "added", text: after[y++] });
    else lines.push({ label: ++y, text: before[x++] });
  }
  return { lines: omitDistant(lines), changes: Math.max(deleted.size, added.size) };
}
