/** @file Formatting of a change's author. */

/** Return a token's display name. Descriptions are not unique, so it includes the start of the accessor. */
function nameToken({ AccessorID, Description }) {
  return Description ? `${Description} (${AccessorID.slice(0, 8)})` : `token ${AccessorID}`;
}

/** Return a string such as "by deploy (5a1d2f6e) through n1", omitting any unknown parts. */
export function describeAuthor(author) {
  return [author?.AccessorID && `by ${nameToken(author)}`, author?.Agent && `through ${author.Agent}`].filter(Boolean).join(" ");
}
