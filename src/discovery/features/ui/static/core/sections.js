/** @file Sections of the bar, those of features included, and the module for each address. */
import { agent } from "./html.js";

const featureSections = Object.entries(agent.features).flatMap(([feature, { sections = [], isEnabled }]) =>
  sections.map((section) => ({ ...section, feature, isHidden: section.isOptional && !isEnabled })),
);

/**
 * `key` follows `g`, `segments` is the address of the link, and `pages` has modules by the first segment of their address.
 * @type {{label: string, key: string, segments: string[], pages?: Record<string, string>, feature?: string,
 *   isHidden?: boolean}[]}
 */
export const SECTIONS = [
  { label: "Services", key: "s", segments: ["services"] },
  { label: "Nodes", key: "n", segments: ["nodes"] },
  { label: "Keys", key: "k", segments: ["kv"] },
  { label: "Cluster", key: "c", segments: ["overview", "server-status"] },
  ...featureSections,
  ...(agent.hasAcls ? [{ label: "Access", key: "a", segments: ["acls", "tokens"] }] : []),
];

/** Return the section of an address whose first segment after the datacenter is `first`. */
export const findSection = (first) =>
  SECTIONS.find(({ segments, pages }) => segments[0] === first || Object.hasOwn(pages ?? {}, first));

function findCorePage([first, name, ...rest]) {
  if (first === "services") return !name ? "services" : rest.length >= 2 && rest[0] !== "intentions" ? "instance" : "service";
  if (first === "nodes") return name ? "node" : "nodes";
  const pages = { kv: "keys", overview: "cluster", acls: "access", settings: "settings" };
  return Object.hasOwn(pages, first) ? pages[first] : undefined;
}

/** Return feature and module of the page for the segments after the datacenter, or undefined. */
export function findPage(segments) {
  const name = findCorePage(segments);
  if (name) return { feature: "ui", module: `pages/${name}.js` };
  const section = findSection(segments[0]);
  return section && { feature: section.feature, module: section.pages[segments[0]] };
}
