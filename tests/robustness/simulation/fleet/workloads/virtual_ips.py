"""Virtual IPs. An address never stands for two services, and stays with a service while something refers to that."""

import random
from typing import Any, Final

from tests.robustness.simulation.fleet.fleet import Fleet, Machine, Part, Response
from tests.robustness.simulation.fleet.steps import operation

_NAMES: Final = tuple(f"mesh-{letter}" for letter in "abcdef")
_NODE: Final = "meshed"
"""Node of the sidecars. It has no agent, so only a request changes them."""
_KINDS: Final = ("service-defaults", "service-resolver")
_GATEWAY: Final = "egress"
_MANUAL: Final = ("10.96.0.1", "10.96.0.2", "fd00::1")


class VirtualIps(Part):
    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet)
        self._owners: dict[str, str] = {}
        """Service of each address that an agent has ever shown. Restores do not reset it."""
        self._stable: dict[str, str] = {}
        """Addresses at the last `settle`, of the services for which no removal was requested since."""
        self._converged: dict[str, str] = {}

    def _send(self, rng: random.Random, method: str, path: str, body: object = None) -> Response:
        machine = self.fleet.pick(rng)
        response = self.fleet.request(machine, method, path, body)
        self.fleet.note(f"{method} {path} {body} on {machine}: {response}")
        assert response.status == 200 or self.fleet.is_disturbed, f"{method} {path} on {machine}: {response}"
        return response

    def _observe(self, name: str, address: str) -> None:
        assert self._owners.setdefault(address, name) == name, f"{name} has {address}, which {self._owners[address]} had"

    def _read(self, machine: Machine, name: str, mode: str) -> tuple[list[str], list[str]] | None:
        """Return the automatic and the manual addresses of a service, or None if the request fails."""
        response = self.fleet.request(machine, "GET", f"/v1/discovery-chain/{name}?{mode}")
        if response.status != 200:
            return None
        chain = response.json()["Chain"]
        for address in chain["AutoVirtualIPs"] or ():
            self._observe(name, address)
        return chain["AutoVirtualIPs"] or [], chain["ManualVirtualIPs"] or []

    def _add_reference(self, rng: random.Random, name: str, path: str, body: object) -> None:
        if self._send(rng, "PUT", path, body).status == 200 and not self.fleet.has_had_outage:
            found = self._read(self.fleet.pick(rng), name, "consistent") or ([], [])
            assert found[0], f"{name} has no address after the response"

    # --- Steps -------------------------------------------------------------------------------------------------------

    @operation(8)
    def register_sidecar(self, rng: random.Random) -> None:
        name = rng.choice(_NAMES)
        service = {"Kind": "connect-proxy", "Service": f"{name}-proxy", "Port": 21000, "Proxy": {"DestinationServiceName": name}}
        body = {"Node": _NODE, "Address": "192.0.2.3", "Service": service}
        self._add_reference(rng, name, "/v1/catalog/register", body)
        if name == _NAMES[-1]:
            paths = [{"Path": "/health", "ListenerPort": port} for port in (21500, 21501)]
            service["Proxy"] = {"DestinationServiceName": name, "Expose": {"Paths": paths}}
            response = self.fleet.request(self.fleet.pick(rng), "PUT", "/v1/catalog/register", body)
            self.fleet.note(f"one path on two ports for {name}: {response}")
            assert response.status == 200 or self.fleet.is_disturbed, response

    @operation(4)
    def write_service_entry(self, rng: random.Random) -> None:
        name = rng.choice(_NAMES)
        self._add_reference(rng, name, "/v1/config", {"Kind": rng.choice(_KINDS), "Name": name})

    @operation(2)
    def link_service(self, rng: random.Random) -> None:
        name = rng.choice(_NAMES[:2])
        self._stable.pop(_NAMES[1] if name == _NAMES[0] else _NAMES[0], None)
        self._add_reference(
            rng, name, "/v1/config", {"Kind": "terminating-gateway", "Name": _GATEWAY, "Services": [{"Name": name}]}
        )

    @operation(8)
    def remove_references(self, rng: random.Random) -> None:
        name = rng.choice(_NAMES)
        self._stable.pop(name, None)
        self._send(rng, "PUT", "/v1/catalog/deregister", {"Node": _NODE, "ServiceID": f"{name}-proxy"})
        for kind in rng.sample(_KINDS, rng.choice([0, 2, 2])):
            self._send(rng, "DELETE", f"/v1/config/{kind}/{name}")

    @operation(4)
    def set_manual_addresses(self, rng: random.Random) -> None:
        body = {"Service": rng.choice(_NAMES), "ManualVIPs": rng.sample(_MANUAL, rng.randrange(3))}
        self._send(rng, "PUT", "/v1/internal/service-virtual-ip", body)

    @operation(8)
    def read_addresses(self, rng: random.Random) -> None:
        machine, mode = self.fleet.pick(rng), rng.choice(["stale", "consistent"])
        for name in rng.sample(_NAMES, 3):
            found = self._read(machine, name, mode)
            if found is not None and mode == "consistent" and name in self._stable:
                assert found[0] == [self._stable[name]], f"{name} had {self._stable[name]}, and has {found} on {machine}"

    def on_restore(self, state: Any, called: int, is_certain: bool) -> None:
        self._stable.clear()

    # --- Checks ------------------------------------------------------------------------------------------------------

    def check_converged(self) -> None:
        fleet, server = self.fleet, self.fleet.servers[0]
        sidecars = fleet.call(server, "GET", f"/v1/catalog/node-services/{_NODE}?consistent")["Services"] or ()
        shown = {each["Proxy"]["DestinationServiceName"]: each.get("TaggedAddresses") for each in sidecars}
        referenced = set(shown)
        for kind in (*_KINDS, "terminating-gateway"):
            for entry in fleet.call(server, "GET", f"/v1/config/{kind}?consistent"):
                referenced |= {each["Name"] for each in entry.get("Services", [entry])}
        table = {name: self._read(server, name, "consistent") or ([], []) for name in _NAMES}
        self._converged = {name: automatic[0] for name, (automatic, _) in table.items() if automatic}
        assert self._converged.keys() == referenced, f"the addresses are {table}, but the services {sorted(referenced)}"
        addresses = [address for both in table.values() for each in both for address in each]
        assert len(addresses) == len(set(addresses)), f"an address has two services: {table}"
        for name, tags in shown.items():
            assert tags == {"consul-virtual": {"Address": self._converged[name], "Port": 21000}}, f"{name} has {tags}: {table}"
        for machine in fleet.machines:
            for name in _NAMES:
                assert self._read(machine, name, "stale") == table[name], f"{machine} differs from {table} in {name}"
                records = [str(record.rdata) for record in machine.dns(f"{name}.virtual.consul").rr]
                assert records == table[name][0], f"DNS of {machine} has {records} for {name}: {table}"

    def check_history(self) -> None:
        assert self._stable.items() <= self._converged.items(), f"the addresses {self._stable} have become {self._converged}"
        self._stable = dict(self._converged)
