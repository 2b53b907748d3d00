"""Table of all query parameters. The parser, the warnings about ignored parameters and `/v1/openapi.json` read it."""

from typing import Any, Final

import msgspec

_TEXT: Final = {"type": "string"}
_UINT64: Final = {"type": "integer", "minimum": 0, "maximum": 2**64 - 1}
_INTEGER: Final = {"type": "integer"}
_BOOLEAN: Final = {"type": "boolean"}
_FLAG: Final = {"anyOf": [_BOOLEAN, {"const": ""}]}
_DURATION: Final = {"type": "string", "examples": ["10s", "1m30s", "300ms"]}
_TIME: Final = {"type": "string", "examples": ["2030-01-31T08:00:00Z", "90m", "7d"]}
_TEXT_LIST: Final = {"type": "array", "items": _TEXT}


class Parameter(msgspec.Struct, frozen=True):
    """Declaration of one query parameter."""

    schema: dict[str, Any]
    description: str
    name: str = ""
    """Name in a request, if it differs from the key in `PARAMETERS` because routes give one name several meanings."""
    narrows: bool = False
    """Whether it selects a part of a result, or of the objects that a write changes. Routes that ignore it then say so."""
    can_repeat: bool = False
    """Whether every route accepts several different values. `Route.lists` allows that for one route."""

    @property
    def is_flag(self) -> bool:
        return self.schema is _FLAG


def _flag(description: str, *, needs_value: bool = False, narrows: bool = False) -> Parameter:
    usage = "Set to `true` to enable." if needs_value else "No value is needed."
    return Parameter(_FLAG, f"{description} {usage}", narrows=narrows)


PARAMETERS: Final[dict[str, Parameter]] = {
    "accessor": Parameter(_TEXT, "Token accessor ID."),
    "acquire": Parameter(_TEXT, "ID of the session to lock the key with."),
    "address": Parameter(_TEXT, "IP address and port of the server."),
    "after": Parameter(_TEXT, "Returns rows after this cursor, oldest first. Leave empty to start from the beginning."),
    "agent": Parameter(_TEXT, "Name of the node to read history from."),
    "authmethod": Parameter(_TEXT, "Auth method name.", narrows=True),
    "by": Parameter({"type": "string", "enum": ["source", "destination"]}, "Whether `name` is the source or the destination."),
    "cached": _flag("Allows a response from the agent's cache."),
    "cas": Parameter(
        _UINT64, "Check-and-set: applies the change only if `ModifyIndex` matches. 0 means the entry must not exist."
    ),
    "compile-dc": Parameter(_TEXT, "Datacenter to compile the discovery chain for."),
    "connect": _flag("Returns only mesh-capable instances.", needs_value=True),
    "consistent": _flag("Requires the leader to confirm its leadership before responding."),
    "cursor": Parameter(_TEXT, "Cursor returned with the previous page."),
    "dc": Parameter(_TEXT, "Datacenter to query. Defaults to the agent's datacenter."),
    "delete": _flag("Validates deleting the entry instead of writing it."),
    "debug": Parameter(_INTEGER, "Profile format: 0 for pprof, 1 for text."),
    "destination": Parameter(_TEXT, "Destination service, or `*`."),
    "enable": Parameter(_BOOLEAN, "Whether to enable or disable maintenance mode."),
    "expanded": _flag("Includes the full policies and roles."),
    "explain": _flag("Includes the rules behind each decision."),
    "filter": Parameter(_TEXT, "Filter expression to apply to the results, in Consul's filter syntax.", narrows=True),
    "flags": Parameter(_UINT64, "Unsigned integer to store with the key."),
    "forget": Parameter(
        _TEXT_LIST, "Node that erasures should stop waiting for because its history no longer exists.", can_repeat=True
    ),
    "format": Parameter({"type": "string", "enum": ["json", "prometheus", "text"]}, "Response format."),
    "global": _flag("Includes all datacenters."),
    "hash": Parameter(_TEXT, "Blocks until the service definition's hash differs from this value."),
    "id": Parameter(_TEXT, "Server ID."),
    "index": Parameter(_UINT64, "Blocks until the index exceeds this value."),
    "key": Parameter(_TEXT, "Key name.", narrows=True),
    "fold": _flag("Collapses each burst of similar changes into one entry."),
    "keys": _flag("Returns only the key names under this prefix."),
    "kind": Parameter(
        _TEXT_LIST, "Kinds of changes to return: `key`, `node`, `service` or `check`.", narrows=True, can_repeat=True
    ),
    "leader": _flag("Sends the read to the leader. This is the default unless `discovery_max_stale` is set."),
    "lease": Parameter(_TEXT, "ID of an etcd lease, in hexadecimal."),
    "limit": Parameter(_INTEGER, "Maximum number of results.", narrows=True),
    "local-only": _flag("Uses only the local datacenter's LAN pool.", needs_value=True),
    "logjson": _flag("Returns logs in JSON format."),
    "loglevel": Parameter(
        {"type": "string", "enum": ["trace", "debug", "info", "warn", "err", "error"]}, "Minimum log level to return."
    ),
    "max_stale": Parameter(_DURATION, "Maximum staleness to accept. Any server within this limit can respond."),
    "kind-of-object": Parameter(
        _TEXT, "Config entry kind, or one of `intention`, `token`, `policy`, `role`, `query` or `session`.", name="kind"
    ),
    "maintenance": _flag("Returns only maintenance mode checks."),
    "missing": _flag("Returns lookups for names with no instances."),
    "name": Parameter(_TEXT, "Name of the service, event or config entry.", narrows=True, can_repeat=True),
    "merge-central-config": _flag("Merges `proxy-defaults` and `service-defaults` into proxy and gateway definitions."),
    "near": Parameter(_TEXT, "Sorts results by estimated round-trip time from this node. Use `_agent` for the agent's node."),
    "node": Parameter(_TEXT, "Node name.", narrows=True),
    "node-checks": _flag("Includes checks for the nodes that the service runs on."),
    "node-meta": Parameter(_TEXT_LIST, "Metadata that the node must have, as `key:value`.", narrows=True, can_repeat=True),
    "note": Parameter(_TEXT, "Message to store as the check's output."),
    "optional": _flag("Returns an empty page instead of an error if no history is available."),
    "passing": _flag("Returns only instances whose checks are all passing.", narrows=True),
    "prefer-zone": _flag(
        "Omits critical instances, and prefers the agent's zone if the service sets `prefer_zone`, as DNS does."
    ),
    "peer": Parameter(_TEXT, "Cluster peer name. Catalog reads return the data imported from this peer.", narrows=True),
    "pem": _flag("Returns the certificates in PEM format.", needs_value=True),
    "policy": Parameter(_TEXT, "Policy ID.", narrows=True),
    "prefix": Parameter(_TEXT, "Key prefix.", narrows=True),
    "pretty": _flag("Pretty-prints the JSON response."),
    "weighted": _flag("Returns all parts of a split, with weights that give each its share. `limit` then does not apply."),
    "prune": _flag("Removes the member from the member list entirely."),
    "q": Parameter(_TEXT, "Text to search for (case-insensitive)."),
    "raw": _flag("Returns only the raw value."),
    "reason": Parameter(_TEXT, "Reason to show to other operators."),
    "recurse": _flag("Applies to all keys under this prefix."),
    "relay-factor": Parameter({"type": "integer", "minimum": 0, "maximum": 5}, "Number of extra nodes that relay each response."),
    "release": Parameter(_TEXT, "ID of the session whose lock on the key to release."),
    "restore": _flag("Also creates keys whose names are no longer valid for new keys, such as `/a`. For saved data."),
    "replace-existing-checks": _flag("Removes any of the service's existing checks that are not in the request."),
    "revision": Parameter(_UINT64, "The etcd revision at which the value was written."),
    "samples": _flag("Includes metrics for the last hour."),
    "seconds": Parameter(_UINT64, "Profiling duration, in seconds."),
    "segment": Parameter(_TEXT, "Network segment.", narrows=True),
    "role": Parameter(_TEXT, "Role ID.", narrows=True),
    "separator": Parameter(
        _TEXT, "Truncates key names after the first occurrence of this separator following the prefix.", narrows=True
    ),
    "service": Parameter(_TEXT, "Service name.", narrows=True),
    "service-id": Parameter(_TEXT, "Service instance ID.", narrows=True),
    "servicename": Parameter(_TEXT, "Service identity name.", narrows=True),
    "services": Parameter(_TEXT_LIST, "Service names to return (case-insensitive).", name="service"),
    "since": Parameter(_UINT64, "Returns only changes since this index, taken from a previous response."),
    "since-age": Parameter(
        _DURATION, "How far back to look, such as `7d`. Defaults to all records, or `7d` with `unused`.", name="since"
    ),
    "since-time": Parameter(_TIME, "Start of the period, as a timestamp or a duration before now.", name="since"),
    "source": Parameter(_TEXT, "Source service, or `*`."),
    "stale": _flag("Allows any server to respond, so results may be stale."),
    "status-times": _flag("Includes the time of each check's last status change."),
    "tag": Parameter(_TEXT_LIST, "Tag that the instance must have (case-insensitive).", narrows=True, can_repeat=True),
    "token": Parameter(_TEXT, "ACL token. Prefer the `X-Consul-Token` header, which is more secure."),
    "until": Parameter(_TIME, "End of the period, as a timestamp or a duration before now."),
    "unused": _flag("Returns registered services that were not looked up during the period."),
    "wait": Parameter(_DURATION, "Maximum time to wait for a change. Defaults to `5m` and is capped at `10m`."),
    "wan": _flag("Uses the WAN pool.", needs_value=True),
    "with-start": _flag("Includes rows showing the state at the start of the period."),
}
_NAMED: Final = [(parameter.name or key, parameter) for key, parameter in PARAMETERS.items()]
FLAGS: Final = frozenset(name for name, parameter in _NAMED if parameter.is_flag)
"""Names of the boolean query parameters (flags), such as `?stale`."""
LISTS: Final = frozenset(name for name, parameter in _NAMED if parameter.can_repeat)
NARROWING: Final = frozenset(name for name, parameter in _NAMED if parameter.narrows) | {"templatedpolicy"}
"""Names of the parameters that narrow a request, including one that only Consul supports."""
