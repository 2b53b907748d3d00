/** @file Texts for the author of a change. */

/** Return the name of the token. Several tokens can have the same description, so the start of the accessor follows. */
function nameToken({ AccessorID, Description }) {
  return Description ? `${Description} (${AccessorID.slice(0, 8)})` : `token ${AccessorID}`;
}

/** Return "by deploy (5a1d2f6e) through n1", or the part of it that is known. */
export function describeAuthor(author) {
  return [author?.AccessorID && `by ${nameToken(author)}`, author?.Agent && `through ${author.Agent}`].filter(Boolean).join(" ");
}
