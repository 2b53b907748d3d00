/** @file Choice of the names that fit a text. */

const MAX_DISTANCE = 3;

/** Return the names that contain the text: those that start with it first, and among them the shortest. */
export function findMatches(names, text, limit) {
  const wanted = text.toLowerCase();
  if (!wanted) return names.slice(0, limit);
  const score = (name) => (name.toLowerCase().startsWith(wanted) ? 0 : 1000) + name.length;
  const matches = names.filter((name) => name.toLowerCase().includes(wanted));
  return matches.sort((a, b) => score(a) - score(b)).slice(0, limit);
}

/** Return the number of insertions, deletions, replacements and swaps between two texts, or Infinity if it exceeds `limit`. */
function measureDistance(a, b, limit) {
  if (Math.abs(a.length - b.length) > limit) return Infinity;
  let older = [];
  let previous = Array.from({ length: b.length + 1 }, (_, column) => column);
  for (let x = 1; x <= a.length; x++) {
    const row = [x];
    for (let y = 1; y <= b.length; y++) {
      const isSwap = x > 1 && y > 1 && a[x - 1] === b[y - 2] && a[x - 2] === b[y - 1];
      const replaced = previous[y - 1] + Number(a[x - 1] !== b[y - 1]);
      row[y] = Math.min(previous[y] + 1, row[y - 1] + 1, replaced, isSwap ? older[y - 2] + 1 : Infinity);
    }
    if (Math.min(...row) > limit) return Infinity;
    [older, previous] = [previous, row];
  }
  return previous[b.length] > limit ? Infinity : previous[b.length];
}

/** Return the name of which the text is probably a misspelling or a part, or undefined. */
export function findNearest(names, text) {
  const wanted = text.trim().toLowerCase();
  let limit = Math.min(MAX_DISTANCE, Math.ceil(wanted.length / 3));
  let nearest;
  for (const name of names) {
    const distance = measureDistance(wanted, name.toLowerCase(), limit);
    if (distance <= limit) [nearest, limit] = [name, distance - 1];
  }
  return nearest ?? findMatches(names, wanted, 1)[0];
}
