/** @file Kinds of config entries, each with its purpose and a minimal example. */
import { rule } from "../../../ui/static/components/actions.js";

const PARENTS = [{ Kind: "api-gateway", Name: "edge" }];

/** `fixedName` is the name of the single entry of a kind. */
export const KINDS = new Map(
  Object.entries({
    "service-defaults": { purpose: "Sets the protocol and other defaults of a service.", fields: { Protocol: "http" } },
    "service-router": {
      purpose: "Selects a destination by path, header or method. The service needs an HTTP protocol.",
      fields: { Routes: [{ Match: { HTTP: { PathPrefix: "/api/" } }, Destination: { NumRetries: 2 } }] },
    },
    "service-splitter": {
      purpose: "Divides requests by weight. The service needs an HTTP protocol.",
      fields: { Splits: [{ Weight: 100 }] },
    },
    "service-resolver": {
      purpose: "Defines the subsets, redirect and failover of a service.",
      fields: { Subsets: { v1: { Filter: "Service.Meta.version == v1" } } },
    },
    "service-intentions": {
      purpose: "Contains all intentions of one destination.",
      fields: { Sources: [{ Name: "frontend", Action: "allow" }] },
    },
    "proxy-defaults": {
      purpose: "Sets defaults for all proxies.",
      fixedName: "global",
      fields: { Config: { protocol: "http" } },
    },
    mesh: {
      purpose: "Sets TLS and HTTP options for all sidecars.",
      fixedName: "mesh",
      fields: { TLS: { Incoming: { TLSMinVersion: "TLSv1_2" } } },
    },
    "ingress-gateway": {
      purpose: "Lets clients outside the mesh reach its services.",
      fields: { Listeners: [{ Port: 8080, Protocol: "http", Services: [{ Name: "*" }] }] },
    },
    "terminating-gateway": {
      purpose: "Lets the mesh reach services without a proxy.",
      fields: { Services: [{ Name: "legacy" }] },
    },
    "api-gateway": {
      purpose: "Opens listeners for clients outside the mesh. Routes connect them to services.",
      fields: { Listeners: [{ Name: "http", Port: 8080, Protocol: "http" }] },
    },
    "http-route": {
      purpose: "Sends requests from an API gateway to services, by host, path or header.",
      fields: { Parents: PARENTS, Rules: [{ Services: [{ Name: "web" }] }] },
    },
    "tcp-route": {
      purpose: "Sends the connections of an API gateway's listener to a service.",
      fields: { Parents: PARENTS, Services: [{ Name: "db" }] },
    },
    "inline-certificate": {
      purpose: "Secures listeners of API gateways. The servers never show the private key, so each write must contain it again.",
      fields: { Certificate: "-----BEGIN CERTIFICATE-----\n…", PrivateKey: "…" },
    },
    "file-system-certificate": {
      purpose: "Names the files of a certificate on the machines of an API gateway.",
      fields: { Certificate: "/etc/tls/cert.pem", PrivateKey: "/etc/tls/key.pem" },
    },
    "jwt-provider": { fields: { JSONWebKeySet: { Remote: { URI: "https://login.example.com/jwks.json" } } } },
    "exported-services": { fixedName: "default", fields: { Services: [{ Name: "web", Consumers: [{ Peer: "other" }] }] } },
    "sameness-group": { fields: { Members: [{ Partition: "default" }] } },
    "control-plane-request-limit": { fields: { Mode: "disabled" } },
    "rate-limit": { fixedName: "global", fields: { Config: { ReadRate: 1000 } } },
  }),
);

export const describeKind = (kind) => KINDS.get(kind)?.purpose ?? "Is only stored, and has no effect.";

/** Return the text of an example. Kinds with a single entry ignore `name`. */
export function writeExample(kind, name) {
  /** @type {{fields: object, fixedName?: string}} */
  const { fields, fixedName } = KINDS.get(kind);
  return JSON.stringify({ Kind: kind, Name: fixedName ?? name, ...fields }, null, 2);
}

/** Return the rule that a write needs. */
export function writeRule({ Kind, Name }) {
  if (Kind === "service-intentions") return rule("intention", Name);
  if (Kind.startsWith("service-")) return rule("service", Name);
  return rule(Kind.endsWith("-limit") ? "operator" : "mesh");
}
