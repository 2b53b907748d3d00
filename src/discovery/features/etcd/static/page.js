/** @file etcd's keys and leases, to read. Keys are in the query of the address, because they may contain any byte. */
import { html, loadStyle } from "../../ui/static/core/html.js";
import { Key } from "./key.js";
import { Keys } from "./keys.js";
import { Leases } from "./leases.js";

await loadStyle(import.meta.resolve("./etcd.css"));

export default function Etcd({ segments: [tab], params }) {
  if (tab === "leases") return html`<${Leases} params=${params} />`;
  return html`<${params.get("key") ? Key : Keys} params=${params} />`;
}
