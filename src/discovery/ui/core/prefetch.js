/** @file First request of the page Services. This module has no imports, so it runs while the others are still loading. */

export const parameters = JSON.parse(document.querySelector("meta[name=discovery]").getAttribute("content"));

const responses = new Map();
const match = /^([a-z0-9][\w-]*)\/services$|^$/.exec(location.pathname.slice(parameters.contentPath.length));

// With access control, the response depends on the token.
if (match && !parameters.hasAcls && !location.hash && !document.hidden) {
  const url = `${location.origin}/v1/internal/ui/service-health?dc=${match[1] ?? parameters.datacenter}&stale=`;
  responses.set(url, fetch(url, { cache: "no-store" }));
}

/** Return the future response for this URL once, or undefined. */
export function takePrefetched(url) {
  const response = responses.get(url);
  responses.delete(url);
  return response;
}
