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
    usage = "Enable it with `true`." if needs_value else "On without a value."
    return {"schema": _FLAG, "description": f"{description} {usage}", "allowEmptyValue": True}


PARAMETERS: Final[dict[str, dict[str, Any]]] = {
    "accessor": _parameter(_TEXT, "Accessor ID of a token."),
    "acquire": _parameter(_TEXT, "Session that acquires the lock on the key."),
    "address": _parameter(_TEXT, "IP address and port of the server."),
    "after": _parameter(_TEXT, "Cursor after which rows are returned, oldest first. Empty: from the beginning."),
    "agent": _parameter(_TEXT, "Name of the node whose history is read."),
    "authmethod": _parameter(_TEXT, "Name of an auth method."),
    "by": _parameter({"type": "string", "enum": ["source", "destination"]}, "Whether `name` is the source or the destination."),
    "cached": _flag("Accept a reply from the agent's cache."),
    "cas": _parameter(_UINT64, "Apply the change only if the modify index has this value. 0: only if the entry does not exist."),
    "compile-dc": _parameter(_TEXT, "Datacenter from which the discovery chain is evaluated."),
    "connect": _flag("Return only instances that support the service mesh.", needs_value=True),
    "consistent": _flag("Let the leader confirm its leadership before it replies."),
    "cursor": _parameter(_TEXT, "Cursor of the previous page."),
    "dc": _parameter(_TEXT, "Datacenter to query. Default: the datacenter of the agent."),
    "delete": _flag("Check the deletion of the entry instead of its write."),
    "debug": _parameter(_INTEGER, "Format of the profile: 0 for pprof, 1 for text."),
    "destination": _parameter(_TEXT, "Destination service, or `*`."),
    "enable": _parameter(_BOOLEAN, "Whether to start or to end the maintenance mode."),
    "expanded": _flag("Include the content of the policies and roles."),
    "explain": _flag("Return the rules that decided."),
    "filter": _parameter(_TEXT, "Expression in Consul's filter language that the returned items must match."),
    "flags": _parameter(_UINT64, "Number to store with the key."),
    "forget": _parameter(_TEXT_LIST, "Node whose history no longer exists, so that no erasure waits for it."),
    "format": _parameter({"type": "string", "enum": ["json", "prometheus", "text"]}, "Format of the response."),
    "global": _flag("Include all datacenters."),
    "hash": _parameter(_TEXT, "Hash of the service definition that the client knows. The request waits until it changes."),
    "id": _parameter(_TEXT, "ID of the server."),
    "index": _parameter(_UINT64, "Index that the client knows. The request waits for a higher one."),
    "key": _parameter(_TEXT, "Name of a key."),
    "fold": _flag("Return one change for each burst of similar changes."),
    "keys": _flag("Return only the names of the keys below this one."),
    "kind": _parameter(_TEXT_LIST, "Kinds of changes to return: key, node, service, check."),
    "leader": _flag("Let the leader reply. This is the default, unless `discovery_max_stale` is configured."),
    "lease": _parameter(_TEXT, "ID of a lease of etcd, in hexadecimal."),
    "limit": _parameter(_INTEGER, "Maximum number of results."),
    "local-only": _flag("Use only the LAN pool of this datacenter.", needs_value=True),
    "logjson": _flag("Return the lines as JSON."),
    "loglevel": _parameter(
        {"type": "string", "enum": ["trace", "debug", "info", "warn", "err", "error"]}, "Lowest level of the lines to return."
    ),
    "max_stale": _parameter(_DURATION, "Let any server reply whose data is not older than this."),
    "kind-of-object": {
        "name": "kind",
        **_parameter(_TEXT, "Kind of a config entry, or intention, token, policy, role, query or session."),
    },
    "maintenance": _flag("Only maintenance mode checks."),
    "missing": _flag("Return the lookups of names that have no instance."),
    "name": _parameter(_TEXT, "Name of the service, event or config entry."),
    "merge-central-config": _flag("Merge `proxy-defaults` and `service-defaults` into proxies and gateways."),
    "near": _parameter(_TEXT, "Node by whose network distance the results are sorted. `_agent` is the node of the agent."),
    "node": _parameter(_TEXT, "Name of a node."),
    "node-checks": _flag("Add the checks of the nodes on which the service runs."),
    "node-meta": _parameter(_TEXT_LIST, "Metadata that the node must have, as `key:value`."),
    "note": _parameter(_TEXT, "Output of the check."),
    "optional": _flag("Reply with an empty page instead of an error if no history is available."),
    "passing": _flag("Return only instances whose checks are all passing."),
    "peer": _parameter(_TEXT, "Name of a cluster peer. Reads of the catalog then return what was imported from it."),
    "pem": _flag("Return the certificates as text in PEM.", needs_value=True),
    "policy": _parameter(_TEXT, "ID of a policy."),
    "prefix": _parameter(_TEXT, "Prefix of the keys."),
    "pretty": _flag("Indent the JSON."),
    "prune": _flag("Remove the member from the list of members."),
    "q": _parameter(_TEXT, "Text to search for. Case does not matter."),
    "raw": _flag("Return only the value, as it was stored."),
    "reason": _parameter(_TEXT, "Reason, as information for other operators."),
    "recurse": _flag("Use all keys with this prefix."),
    "relay-factor": _parameter(
        {"type": "integer", "minimum": 0, "maximum": 5}, "Number of nodes that forward each reply as well."
    ),
    "release": _parameter(_TEXT, "Session that releases the lock on the key."),
    "replace-existing-checks": _flag("Remove the checks of the service that the request does not contain."),
    "revision": _parameter(_UINT64, "Revision of etcd at which the value was written."),
    "samples": _flag("Include the metrics of the last hour."),
    "seconds": _parameter(_UINT64, "Duration of the recording in seconds."),
    "segment": _parameter(_TEXT, "Network segment."),
    "role": _parameter(_TEXT, "ID of a role."),
    "separator": _parameter(_TEXT, "Text at which the names end: what follows its first occurrence is cut off."),
    "service": _parameter(_TEXT, "Name of a service."),
    "service-id": _parameter(_TEXT, "ID of an instance of a service."),
    "servicename": _parameter(_TEXT, "Name of a service identity."),
    "services": {"name": "service", **_parameter(_TEXT_LIST, "Names of the services to return. Case does not matter.")},
    "since": _parameter(_UINT64, "Index of an earlier response. Only what has changed since then is returned."),
    "since-age": {
        "name": "since",
        **_parameter(_DURATION, "Length of the period, such as `7d`. Default: all, 7d with `unused`."),
    },
    "since-time": {"name": "since", **_parameter(_TIME, "Start of the period: a time, or an age.")},
    "source": _parameter(_TEXT, "Source service, or `*`."),
    "stale": _flag("Let any server reply from its own data."),
    "status-times": _flag("Add the time at which each check got its status."),
    "tag": _parameter(_TEXT_LIST, "Tag that the instance must have. Case does not matter."),
    "token": _parameter(_TEXT, "ACL token. The header `X-Consul-Token` is safer."),
    "until": _parameter(_TIME, "End of the period: a time, or an age."),
    "unused": _flag("Return the registered services that were not looked up in the period."),
    "wait": _parameter(_DURATION, "Maximum time to wait for a change. Default: 5m, maximum: 10m."),
    "wan": _flag("Use the WAN pool.", needs_value=True),
    "with-start": _flag("Add the rows with the state at the start of the period."),
}
