"""Registrations at an agent that the sequences leave out.

After each of them, the programs intentionally have different states, so that most later reads would differ. Most are in
`tests/compatibility/differences.md`, "Checks and agents". A write can be rejected, so everything that a sequence has sent
counts as still registered.
"""

from collections import defaultdict
from typing import Any, Final

Body = dict[str, Any]
DIALING_TYPES: Final = ("HTTP", "TCP", "GRPC", "UDP", "H2PING")
_TYPES: Final = ("TTL", *DIALING_TYPES, "AliasService")
_SIDECAR_ALIAS: Final = {"AliasService": "<parent>"}


def list_checks(service_id: str, definition: Body) -> dict[str, Body]:
    """Return the checks of a service by their IDs."""
    checks = [*filter(None, [definition.get("Check")]), *definition.get("Checks", ())]
    return {
        check.get("CheckID", f"service:{service_id}" + f":{number}" * (len(checks) > 1)): check
        for number, check in enumerate(checks, start=1)
    }


def list_services(service: Body) -> dict[str, Body]:
    """Return a service and its sidecar by their IDs. The sidecar has the defaults for its name, tags and checks."""
    service_id = service.get("ID") or service.get("Name", "web")
    if (given := service.get("Connect", {}).get("SidecarService")) is None:
        return {service_id: service}
    sidecar = given | {"Name": f"{service.get('Name')}-sidecar-proxy", "Tags": given.get("Tags") or service.get("Tags")}
    if not list_checks("", sidecar):
        sidecar["Checks"] = [{"TCP": ""}, _SIDECAR_ALIAS]
    return {service_id: service, f"{service_id}-sidecar-proxy": sidecar}


class Registrations:
    """What one sequence has sent to an agent. An `admit` method returns whether a write may be sent, and remembers it."""

    def __init__(self, *, has_node_checks: bool) -> None:
        # Consul's alias checks notice the change of a node check only after a minute, so a sequence has only one of the two.
        self.has_node_checks = has_node_checks
        self._labels: defaultdict[str, set[str]] = defaultdict(set)
        self._targets: dict[str, tuple[Any, ...]] = {}
        self._in_maintenance: set[str] = set()

    def admit_service(self, service: Body, *, replaces_checks: bool) -> bool:
        services = list_services(service)
        labels = {key: f"{each.get('Name')} {each.get('Tags') or []}" for key, each in services.items()}
        # In Consul, a check that stays shows the old name and tags of its service until the next full sync.
        changed = {key for key, label in labels.items() if self._labels[key] - {label}}
        if changed and not replaces_checks:
            return False
        # Here the alias of a sidecar that stays does not follow a service with another name.
        if len(services) == 1 and any(self._labels[f"{key}-sidecar-proxy"] for key in changed):
            return False
        if replaces_checks and services.keys() & self._in_maintenance:
            return False
        if len(services) > 1 and not _has_plain_sidecar(service):
            return False
        checks = [(key, *check) for key, each in services.items() for check in list_checks(key, each).items()]
        if not all(self.admit_check(*check) for check in checks):
            return False
        for key, label in labels.items():
            self._labels[key].add(label)
        return True

    def admit_check(self, service_id: str, check_id: str, check: Body) -> bool:
        # Here an alias of an unrelated service reads the catalog, and notices a service without checks only within a minute.
        if "AliasNode" in check or ("AliasService" in check and check != _SIDECAR_ALIAS):
            return False
        if "AliasService" in check if self.has_node_checks else not service_id:
            return False
        # A check starts anew here if it gets another service or target. Consul runs all types that it has ever had.
        target = (service_id, *(name for name in _TYPES if name in check))
        return self._targets.setdefault(check_id, target) == target

    def begin_maintenance(self, service_id: str) -> None:
        self._in_maintenance.add(service_id)


def _has_plain_sidecar(service: Body) -> bool:
    sidecar = service["Connect"]["SidecarService"]
    if "SocketPath" in sidecar and not sidecar.get("Port"):
        return False
    if "SocketPath" in service and "LocalServicePort" in sidecar.get("Proxy", {}):
        return False
    # Consul finds an address of the wrong family only after it has registered the service of the sidecar.
    return "lan_ipv4" not in sidecar.get("TaggedAddresses", {})
