"""Query parameters of the API, with their schemas and descriptions for `/v1/openapi.json`."""

from typing import Any, Final

_TEXT: Final = {"type": "string"}
_UINT64: Final = {"type": "integer", "minimum": 0, "maximum": 2**64 - 1}
_INTEGER: Final = {"type": "integer"}
_BOOLEAN: Final = {"type": "boolean"}
_FLAG: Final = {"anyOf": [_BOOLEAN, {"const": ""}]}
_DURATION: Final = {"type": "string", "examples": ["10s", "1m30s", "300ms"]}
_TIME: Final = {"type": "string", "examples": ["2030-01-31T08:00:00Z", "90m", "7d"]}
_TEXT_LIST: Final = {"type": "array", "items": _TEXT}


def _parameter(schema: dict[str, Any], description: str) -> dict[str, Any]:
    return {"schema": schema, "description": description}


def _flag(description: str, *, needs_value: bool = False) -> dict[str, Any]:
    usage = "Set to `true` to enable." if needs_value else "No value is needed."
    return {"schema": _FLAG, "description": f"{description} {usage}", "allowEmptyValue": True}


PARAMETERS: Final[dict[str, dict[str, Any]]] = {
    "accessor": _parameter(_TEXT, "Token accessor ID."),
    "acquire": _parameter(_TEXT, "ID of the session to lock the key with."),
    "address": _parameter(_TEXT, "IP address and port of the server."),
    "after": _parameter(_TEXT, "Returns rows after this cursor, oldest first. Leave empty to start from the beginning."),
    "agent": _parameter(_TEXT, "Name of the node to read history from."),
    "authmethod": _parameter(_TEXT, "Auth method name."),
    "by": _parameter({"type": "string", "enum": ["source", "destination"]}, "Whether `name` is the source or the destination."),
    "cached": _flag("Allows a response from the agent's cache."),
    "cas": _parameter(
        _UINT64, "Check-and-set: applies the change only if `ModifyIndex` matches. 0 means the entry must not exist."
    ),
    "compile-dc": _parameter(_TEXT, "Datacenter to compile the discovery chain for."),
    "connect": _flag("Returns only mesh-capable instances.", needs_value=True),
    "consistent": _flag("Requires the leader to confirm its leadership before responding."),
    "cursor": _parameter(_TEXT, "Cursor returned with the previous page."),
    "dc": _parameter(_TEXT, "Datacenter to query. Defaults to the agent's datacenter."),
    "delete": _flag("Validates deleting the entry instead of writing it."),
    "debug": _parameter(_INTEGER, "Profile format: 0 for pprof, 1 for text."),
    "destination": _parameter(_TEXT, "Destination service, or `*`."),
    "enable": _parameter(_BOOLEAN, "Whether to enable or disable maintenance mode."),
    "expanded": _flag("Includes the full policies and roles."),
    "explain": _flag("Includes the rules behind each decision."),
    "filter": _parameter(_TEXT, "Filter expression to apply to the results, in Consul's filter syntax."),
    "flags": _parameter(_UINT64, "Unsigned integer to store with the key."),
    "forget": _parameter(_TEXT_LIST, "Node that erasures should stop waiting for because its history no longer exists."),
    "format": _parameter({"type": "string", "enum": ["json", "prometheus", "text"]}, "Response format."),
    "global": _flag("Includes all datacenters."),
    "hash": _parameter(_TEXT, "Blocks until the service definition's hash differs from this value."),
    "id": _parameter(_TEXT, "Server ID."),
    "index": _parameter(_UINT64, "Blocks until the index exceeds this value."),
    "key": _parameter(_TEXT, "Key name."),
    "fold": _flag("Collapses each burst of similar changes into one entry."),
    "keys": _flag("Returns only the key names under this prefix."),
    "kind": _parameter(_TEXT_LIST, "Kinds of changes to return: `key`, `node`, `service` or `check`."),
    "leader": _flag("Sends the read to the leader. This is the default unless `discovery_max_stale` is set."),
    "lease": _parameter(_TEXT, "ID of an etcd lease, in hexadecimal."),
    "limit": _parameter(_INTEGER, "Maximum number of results."),
    "local-only": _flag("Uses only the local datacenter's LAN pool.", needs_value=True),
    "logjson": _flag("Returns logs in JSON format."),
    "loglevel": _parameter(
        {"type": "string", "enum": ["trace", "debug", "info", "warn", "err", "error"]}, "Minimum log level to return."
    ),
    "max_stale": _parameter(_DURATION, "Maximum staleness to accept. Any server within this limit can respond."),
    "kind-of-object": {
        "name": "kind",
        **_parameter(_TEXT, "Config entry kind, or one of `intention`, `token`, `policy`, `role`, `query` or `session`."),
    },
    "maintenance": _flag("Returns only maintenance mode checks."),
    "missing": _flag("Returns lookups for names with no instances."),
    "name": _parameter(_TEXT, "Name of the service, event or config entry."),
    "merge-central-config": _flag("Merges `proxy-defaults` and `service-defaults` into proxy and gateway definitions."),
    "near": _parameter(_TEXT, "Sorts results by estimated round-trip time from this node. Use `_agent` for the agent's node."),
    "node": _parameter(_TEXT, "Node name."),
    "node-checks": _flag("Includes checks for the nodes that the service runs on."),
    "node-meta": _parameter(_TEXT_LIST, "Metadata that the node must have, as `key:value`."),
    "note": _parameter(_TEXT, "Message to store as the check's output."),
    "optional": _flag("Returns an empty page instead of an error if no history is available."),
    "passing": _flag("Returns only instances whose checks are all passing."),
    "prefer-zone": _flag(
        "Omits critical instances, and prefers the agent's zone if the service sets `prefer_zone`, as DNS does."
    ),
    "peer": _parameter(_TEXT, "Cluster peer name. Catalog reads return the data imported from this peer."),
    "pem": _flag("Returns the certificates in PEM format.", needs_value=True),
    "policy": _parameter(_TEXT, "Policy ID."),
    "prefix": _parameter(_TEXT, "Key prefix."),
    "pretty": _flag("Pretty-prints the JSON response."),
    "prune": _flag("Removes the member from the member list entirely."),
    "q": _parameter(_TEXT, "Text to search for (case-insensitive)."),
    "raw": _flag("Returns only the raw value."),
    "reason": _parameter(_TEXT, "Reason to show to other operators."),
    "recurse": _flag("Applies to all keys under this prefix."),
    "relay-factor": _parameter(
        {"type": "integer", "minimum": 0, "maximum": 5}, "Number of extra nodes that relay each response."
    ),
    "release": _parameter(_TEXT, "ID of the session whose lock on the key to release."),
    "replace-existing-checks": _flag("Removes any of the service's existing checks that are not in the request."),
    "revision": _parameter(_UINT64, "The etcd revision at which the value was written."),
    "samples": _flag("Includes metrics for the last hour."),
    "seconds": _parameter(_UINT64, "Profiling duration, in seconds."),
    "segment": _parameter(_TEXT, "Network segment."),
    "role": _parameter(_TEXT, "Role ID."),
    "separator": _parameter(_TEXT, "Truncates key names after the first occurrence of this separator following the prefix."),
    "service": _parameter(_TEXT, "Service name."),
    "service-id": _parameter(_TEXT, "Service instance ID."),
    "servicename": _parameter(_TEXT, "Service identity name."),
    "services": {"name": "service", **_parameter(_TEXT_LIST, "Service names to return (case-insensitive).")},
    "since": _parameter(_UINT64, "Returns only changes since this index, taken from a previous response."),
    "since-age": {
        "name": "since",
        **_parameter(_DURATION, "How far back to look, such as `7d`. Defaults to all records, or `7d` with `unused`."),
    },
    "since-time": {"name": "since", **_parameter(_TIME, "Start of the period, as a timestamp or a duration before now.")},
    "source": _parameter(_TEXT, "Source service, or `*`."),
    "stale": _flag("Allows any server to respond, so results may be stale."),
    "status-times": _flag("Includes the time of each check's last status change."),
    "tag": _parameter(_TEXT_LIST, "Tag that the instance must have (case-insensitive)."),
    "token": _parameter(_TEXT, "ACL token. Prefer the `X-Consul-Token` header, which is more secure."),
    "until": _parameter(_TIME, "End of the period, as a timestamp or a duration before now."),
    "unused": _flag("Returns registered services that were not looked up during the period."),
    "wait": _parameter(_DURATION, "Maximum time to wait for a change. Defaults to `5m` and is capped at `10m`."),
    "wan": _flag("Uses the WAN pool.", needs_value=True),
    "with-start": _flag("Includes rows showing the state at the start of the period."),
}
