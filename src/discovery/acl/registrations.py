"""Permissions to register nodes, services and checks. Agents and servers both decide with `RegistrationRules`.

It is not enough to check the names in a request, because a registration can replace an existing object. For example:

1. The catalog has an instance of the service `db` with the ID `db1`.
2. A token that may write only `web` registers a service `web` with the ID `db1`, on the same node.
3. This would replace the instance of `db`. So the request also needs write access to `db`, and is rejected.

For the same reason, a change also needs the permission for the spelling that is stored. Names of nodes and services are
case-insensitive, but a rule grants only its own spelling.

Write access to a service covers only the traffic for that service's name. A setting that attracts other traffic needs
`mesh:write`. Intentions cannot limit such a setting, because the owner of a service also writes the intentions that lead to it.
"""

from collections.abc import Iterator, Mapping
from typing import Any, Final, Protocol

import msgspec

from discovery.base.identifiers import fold
from discovery.model.mesh.service_kinds import CONNECT_PROXY
from discovery.model.records import HealthCheck, NodeService

from .identity import Identity
from .permissions import MESH, NODE, SERVICE, Access

_CODE_EXTENSIONS: Final = ("builtin/lua", "builtin/wasm")
_MESH_GATEWAY: Final = "mesh-gateway"
"""Service kind of mesh gateways, which is also their default service name."""


class Registered(Protocol):
    """Lookup of what is currently registered, in the catalog or at one agent. It ignores the letter case of names and IDs."""

    def spell_node(self, name: str) -> str:
        """Return a node's name in the letter case in which it is registered, or `name` if the node is not registered."""

    def spell_service(self, name: str) -> str:
        """Return a service's name in the letter case in which it is registered, or `name` if the service is not registered."""

    def find_service_name(self, node: str, service_id: str, /) -> str | None: ...
    def find_check(self, node: str, check_id: str, /) -> HealthCheck | None: ...
    def list_defaults(self, service: str, /) -> list[Mapping[str, Any]]:
        """Return the config entries that have been merged into the proxies of a service."""


class RegistrationRules:
    """Permission checks for the changes of one request.

    Call the methods in the order of the changes. They raise `PermissionDenied`.
    """

    def __init__(self, identity: Identity, registered: Registered) -> None:
        self._identity = identity
        self._registered = registered
        self._added: dict[tuple[str, str], str] = {}
        """Name of each service that the request has registered so far. The key is the node name and service ID, in lower case."""

    def require_node(self, name: str) -> None:
        for spelling in dict.fromkeys((name, self._registered.spell_node(name))):
            self._identity.require_stored(NODE, Access.WRITE, spelling, name)

    def require_service_name(self, name: str) -> None:
        self._identity.require(SERVICE, Access.WRITE, name)
        # An agent searches all its services for the spelling.
        if not self._identity.authorizer.allows_all(SERVICE, Access.WRITE):
            stored = self._registered.spell_service(name)
            if stored != name:
                self._identity.require_stored(SERVICE, Access.WRITE, stored)

    def require_service(self, node: str, service: NodeService, *, is_removal: bool = False) -> None:
        """Require the permissions to register or remove a service.

        The token needs write access to the service, to any existing service with the same ID, and for a proxy to its destination
        service. To register raw Envoy settings, or settings that attract the traffic of other services, it also needs
        `mesh:write`.
        """
        proxy = service.proxy
        service_id = service.id or service.service
        self.require_service_name(service.service)
        if service.kind == CONNECT_PROXY or proxy.destination_service_name:
            self.require_service_name(proxy.destination_service_name)
        # A proxy is started by the ID of its destination, with the token of that service.
        for used_id in (service_id, proxy.destination_service_id):
            if (owner := self._find_service_name(node, used_id)) is not None:
                self._require_stored_service(owner)
        if not is_removal:
            self._require_raw_settings(service)
            if self._attracts_other_traffic(service):
                self._identity.require(MESH, Access.WRITE)
            self._added[fold(node), fold(service_id)] = service.service

    def require_check(self, node: str, check_id: str, service_id: str) -> None:
        """Require write access to the owner of a check, which is its service or else its node.

        If a check with this ID already exists, also require write access to the owner of that check.
        """
        self._require_owner(node, self._find_service_name(node, service_id))
        present = self._registered.find_check(node, check_id)
        if present is not None:
            self._require_owner(node, self._find_service_name(node, present.service_id))

    def _find_service_name(self, node: str, service_id: str) -> str | None:
        """Return the name of the service that has `service_id` on `node`. Return None if there is none, or if the ID is empty."""
        if not service_id:
            return None
        name = self._added.get((fold(node), fold(service_id)))
        return name if name is not None else self._registered.find_service_name(node, service_id)

    def _require_owner(self, node: str, service: str | None) -> None:
        if service is None:
            self.require_node(node)
        else:
            self._require_stored_service(service)

    def _require_stored_service(self, name: str) -> None:
        self._identity.require_stored(SERVICE, Access.WRITE, name)

    def _require_raw_settings(self, service: NodeService) -> None:
        """Require `mesh:write` for raw Envoy settings, except those that an agent has copied from config entries."""
        proxy = service.proxy
        configs = [proxy.config, *(upstream.config for upstream in proxy.upstreams or ())]
        fields = msgspec.to_builtins({"EnvoyExtensions": proxy.envoy_extensions, "AccessLogs": proxy.access_logs})
        settings = list(find_raw_settings([configs, fields]))
        if settings:
            central = list(find_raw_settings(self._registered.list_defaults(proxy.destination_service_name or service.service)))
            if any(setting not in central for setting in settings):
                self._identity.require(MESH, Access.WRITE)

    def _attracts_other_traffic(self, service: NodeService) -> bool:
        """Return whether a registration would attract mesh traffic that is not addressed to its service.

        Such a registration needs `mesh:write`. Settings that an operator has already allowed, by an ACL rule or a config entry,
        do not count.
        """
        if service.kind == _MESH_GATEWAY and not self._identity.authorizer.allows(SERVICE, Access.WRITE, _MESH_GATEWAY):
            return True
        if (service.kind or service.connect.native) and "virtual" in (service.tagged_addresses or ()):
            return True
        proxy = service.proxy
        if proxy.transparent_proxy is None or not proxy.transparent_proxy.dialed_directly:
            return False
        # An agent copies this setting from the config entries, in which it needs `mesh:write` too.
        return not any(map(is_dialed_directly, self._registered.list_defaults(proxy.destination_service_name)))


def is_dialed_directly(entry: Mapping[str, Any]) -> bool:
    """Return whether a config entry sets `TransparentProxy.DialedDirectly`. The entry need not be valid.

    With this setting, proxies claim the traffic to the IP addresses of their instances.
    """
    settings = entry.get("TransparentProxy")
    return isinstance(settings, Mapping) and bool(settings.get("DialedDirectly"))


def find_raw_settings(document: object) -> Iterator[tuple[str, object]]:
    """Yield name and value of all settings in a JSON document that pass raw configuration or code to Envoy.

    These are the extensions for Lua and WebAssembly, and all keys such as `envoy_*_json` and `envoy_*_tpl`, in every spelling
    that a proxy reads. Source: Consul's documentation of escape-hatch overrides.

    The `Path` of access logs counts too, because Envoy would append any text to that file. It counts even if `Type` and `Enabled`
    are not set, because `proxy-defaults` can add them later.
    """
    remaining = [document]
    while remaining:
        item = remaining.pop()
        if isinstance(item, list | tuple):
            remaining += item
        elif isinstance(item, Mapping):
            if item.get("Name") in _CODE_EXTENSIONS:
                yield item["Name"], item.get("Arguments") or None
            for key, value in item.items():
                name = "".join(filter(str.isalnum, str(key).casefold()))
                if value and name.startswith("envoy") and name.endswith(("json", "tpl")):
                    yield name, value
                elif key == "AccessLogs" and isinstance(value, Mapping) and value.get("Path"):
                    yield key, value["Path"]
                elif key != "Meta":
                    remaining.append(value)
