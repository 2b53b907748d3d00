"""Two peered clusters: their exports, restores, new roots and new tokens, and a third, hostile peer.

There is no model of the catalogs. The checks read the entry and the instances in one cluster, and compare them with the other's
imports. Each instance says where it comes from, so one that has crossed without an export is noticed wherever it appears.
"""

import asyncio
import contextlib
import dataclasses
import math
import random
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple
from unittest import mock

from discovery.features.diagnostics.doctor.peerings import needs_new_token
from discovery.features.mesh.ca.certificates import create_key
from discovery.features.peering import exporter, importer, leader, status, stream, wire
from discovery.features.peering.schema import EXCHANGE_SECRET_PATH, STREAM_RESOURCES_PATH
from discovery.features.peering.token import Token, decode_token
from discovery.features.peering.transport import DIAL_SECONDS, dial
from discovery.model import records
from discovery.transport.grpc.client import ClientCall
from discovery.wire.grpc import GrpcError
from discovery.wire.health_events import encode_instance
from tests.framework.virtual.agents import VirtualBackEnd
from tests.robustness.simulation.fleet.faults.links_and_processes import Faults
from tests.robustness.simulation.fleet.faults.operators import FULL_SYNC_SECONDS, HEALING_SECONDS, Operators
from tests.robustness.simulation.fleet.fleet import ANSWER_SECONDS, REFUSED, Fault, Fleet, Machine, Part
from tests.robustness.simulation.fleet.steps import fault, operation

_ACCEPTOR, _DIALER = _CLUSTERS = ("dc1", "dc2")
"""Datacenters, which are also the names of the peerings."""
_OTHER: Final = {_ACCEPTOR: _DIALER, _DIALER: _ACCEPTOR}
_HOSTILE: Final = "hostile"
_SERVICES: Final = ("a", "b", "c")
"""Services that both clusters have, on nodes with the same names."""
_PROBE: Final = "probe"
"""Service that is always exported to the other cluster. A change of it proves that the stream works."""
_LENT: Final = "lent"
"""The only service that is exported to the hostile peer."""
_PRIVATE: Final = "private"
"""Service that only `*` exports. The acceptor never uses that."""
_OWN_SERVICES: Final = (*_SERVICES, _PROBE, _LENT, _PRIVATE)
_OUTPUT: Final = "output of a check"
_STATUSES: Final = (records.PASSING, records.WARNING, records.CRITICAL)

_UPDATE_SECONDS: Final = exporter.ROUND_SECONDS + ANSWER_SECONDS
"""Time in which a change reaches the other cluster over a working stream."""
_RECONNECT_SECONDS: Final = _UPDATE_SECONDS + stream.DIALER_TIMEOUT_SECONDS + leader.MAX_PAUSE_SECONDS + 2 * DIAL_SECONDS
"""The same from the moment at which both have a leader. The dialer may wait for a silent server before and after its pause."""
_ADVICE_SECONDS: Final = _RECONNECT_SECONDS + 2 * leader.GRACE_SECONDS + stream.HEARTBEAT_SECONDS
"""Time in which a peering that cannot recover shows the reason."""
_FLOOD_WRITES: Final = 250
_BURST_SECONDS: Final = 1.5
"""Budget that a peer can save during a flood. The real one would need thousands of writes."""


class PeeredFleet(Fleet):
    """Two independent clusters of one or three servers, with a client agent each."""

    def __init__(self, directory: Path, back_end: VirtualBackEnd, rng: random.Random) -> None:
        super().__init__(directory, back_end, rng)
        self.sizes = dict(zip(_CLUSTERS, rng.choice([(3, 1), (1, 3), (3, 3)]), strict=True))
        self.has_min_quorum = True

    def add_fault(self, fault: Fault) -> None:
        super().add_fault(fault)
        # One bad server may be a whole cluster.
        self.excuse(math.inf)

    def create_tokens(self, server: Machine) -> None:
        for name in _CLUSTERS:
            self.retry(partial(super().create_tokens, self.list_servers(name)[0]), HEALING_SECONDS)


class PeerOperators(Operators):
    """Checks of the health of both clusters, without the steps for a single one."""

    def prepare(self) -> None:
        """Do not wait for gossip: only `settle` ends the excuse of a fault, and it has seen all members."""


class _Instance(NamedTuple):
    node: str
    port: int
    origin: str
    status: str


def _summarize(entry: dict[str, Any]) -> _Instance:
    """Return what a peer may learn about an instance. The status of other parts' instances changes at any time."""
    service, statuses = entry["Service"], [check["Status"] for check in entry["Checks"]]
    worst = max(statuses, key=_STATUSES.index) if service["Service"] in _OWN_SERVICES else ""
    return _Instance(entry["Node"]["Node"], service["Port"], (service["Meta"] or {}).get("origin", ""), worst)


class Peers(Part):
    situations = (
        "import at its deadline",
        "import after the loss of a leader",
        "export removed",
        "agreement after a restore",
        "new token after the advice of doctor",
        "message of a hostile peer refused",
        "flood delayed",
    )

    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet)
        self._backups: list[tuple[str, bytes, int]] = []
        """Cluster, archive and `_credentials`."""
        self._credentials = 0
        """Number of the changes of secrets and roots so far."""
        self._missed_roots = 0
        self._may_need_token = self._is_restored = False

    def configure(self, machine: Machine) -> None:
        machine.config["connect"] = {"enabled": True}
        if machine.is_server:
            machine.config["ports"]["grpc_tls"] = 8503

    def prepare(self) -> None:
        for name in _CLUSTERS:
            for service in _OWN_SERVICES:
                self._register(self._server(name), service)
            self._export(self._server(name), ["a", "b"])
        self.fleet.retry(self._establish, HEALING_SECONDS)

    def _server(self, cluster: str) -> Machine:
        return self.fleet.list_servers(cluster)[0]

    @property
    def _is_connected(self) -> bool:
        """Whether nothing excuses a broken stream."""
        return not (self.fleet.has_had_outage or self._may_need_token)

    def _write(self, machine: Machine, method: str, path: str, body: object = None) -> bool:
        response = self.fleet.request(machine, method, f"/v1/{path}", body)
        self.fleet.note(f"{method} {path} on {machine}: {response.status} {'' if path.startswith('connect/') else body}")
        assert response.status == 200 or self.fleet.is_disturbed, f"{method} {path} on {machine}: {response}"
        return response.status == 200

    # --- Exports -----------------------------------------------------------------------------------------------------

    def _register(self, machine: Machine, name: str, node: str = "n1", health: str = records.PASSING) -> bool:
        service = {"Service": name, "Port": self.fleet.tick() % 60_000 + 1, "Meta": {"origin": machine.datacenter}}
        check = {"CheckID": name, "Name": name, "ServiceID": name, "Status": health, "Output": _OUTPUT}
        body = {"Node": node, "Address": "192.0.2.1", "Service": service, "Check": check}
        return self._write(machine, "PUT", "catalog/register", body)

    def _export(self, machine: Machine, names: list[str]) -> None:
        peers = {_LENT: _HOSTILE} | dict.fromkeys((_PROBE, *names), _OTHER[machine.datacenter])
        services = [{"Name": name, "Consumers": [{"Peer": peer}]} for name, peer in peers.items()]
        self._write(machine, "PUT", "config", {"Kind": "exported-services", "Name": "default", "Services": services})

    @operation(10)
    def change_shared_instance(self, rng: random.Random) -> None:
        machine, name, node = self.fleet.pick(rng), rng.choice((*_SERVICES, _PRIVATE)), rng.choice(["n1", "n2", "n3"])
        if rng.random() < 0.7:
            self._register(machine, name, node, rng.choice(_STATUSES))
        else:
            whole_node = node != "n1" and rng.random() < 0.5
            self._write(machine, "PUT", "catalog/deregister", {"Node": node, "ServiceID": "" if whole_node else name})
        self._check_deadline(machine.datacenter)

    @operation(5)
    def change_exports(self, rng: random.Random) -> None:
        machine, names = self.fleet.pick(rng), rng.sample(_SERVICES, rng.randint(0, 2))
        before = self._read_exports(self._server(machine.datacenter)) if self._is_connected else {}
        self._export(machine, ["*"] if machine.datacenter == _DIALER and rng.random() < 0.3 else names)
        self._check_deadline(machine.datacenter)
        if before:
            self.count("export removed", bool(before.keys() - self._read_exports(self._server(machine.datacenter)).keys()))

    @fault(3)
    def lose_leader_of_peer(self, rng: random.Random) -> bool:
        """Kill or silence a leader. Its successor must continue the updates in both directions."""
        fleet, name = self.fleet, rng.choice([name for name in _CLUSTERS if self.fleet.sizes[name] > 1])
        if not self._is_connected:
            return False
        address = fleet.call(self._server(name), "GET", "/v1/status/leader")
        (victim,) = (each for each in fleet.servers if address.startswith(f"{each.address}:"))
        if rng.random() < 0.5:
            fleet.stop(victim)
        else:
            fleet.find_part(Faults).separate(victim, [], fleet.back_end.links.silence, is_total=True)
        servers = [next(each for each in fleet.list_servers(cluster) if each is not victim) for cluster in _CLUSTERS]
        self._probe(servers)
        fleet.retry(partial(self._compare_both, servers), _RECONNECT_SECONDS)
        self.count("import after the loss of a leader")
        return True

    # --- Tokens, roots and backups -----------------------------------------------------------------------------------

    def _establish(self) -> None:
        token = self.fleet.call(self._server(_ACCEPTOR), "POST", "/v1/peering/token", {"PeerName": _DIALER})
        self._credentials += 1
        self.fleet.call(self._server(_DIALER), "POST", "/v1/peering/establish", {"PeerName": _ACCEPTOR, **token}, timeout=60)

    @operation(1)
    def establish_again(self, rng: random.Random) -> bool:
        """Replace the secret, which an older backup then lacks."""
        if not self._is_connected:
            return False
        self._establish()
        self._probe([self._server(name) for name in _CLUSTERS])
        self.fleet.retry(partial(self._compare_both, [self._server(name) for name in _CLUSTERS]), _RECONNECT_SECONDS)
        return True

    @fault(0.7)
    def delete_peering(self, rng: random.Random) -> None:
        fleet, was_connected = self.fleet, self._is_connected
        machine = fleet.pick(rng)
        self._may_need_token, self._credentials = True, self._credentials + 1
        if not self._write(machine, "DELETE", f"peering/{_OTHER[machine.datacenter]}"):
            # It may still take effect, and undo what later steps do.
            fleet.find_part(Operators).settle()
        elif was_connected:
            fleet.sleep(_UPDATE_SECONDS)
            remaining = fleet.call(self._server(_OTHER[machine.datacenter]), "GET", f"/v1/peering/{machine.datacenter}")
            assert remaining["State"] == "TERMINATED", f"the peer has deleted the peering, but it is {remaining}"
            for server in fleet.servers:
                assert not self._read_imports(server), f"{server} keeps imports after the end of the peering"

    @operation(2)
    def rotate_root_of_peer(self, rng: random.Random) -> None:
        machine, body = self.fleet.pick(rng), {"Provider": "consul", "Config": {"PrivateKey": create_key("ec", 256)}}
        self._credentials += 1
        self._write(machine, "PUT", "connect/ca/configuration", body)
        self._check_deadline(machine.datacenter)
        # Only the previous root signs a new one, so the dialer cannot follow two rotations that it has missed.
        self._missed_roots += machine.datacenter == _ACCEPTOR and not self._is_connected
        self._may_need_token |= self._missed_roots > 1

    @operation(2)
    def save_peered_cluster(self, rng: random.Random) -> bool:
        if self._is_connected:
            self._save(self.fleet.pick(rng))
        return self._is_connected

    def _save(self, machine: Machine) -> None:
        response = self.fleet.request(machine, "GET", "/v1/snapshot")
        assert response.status == 200, f"backup through {machine}: {response}"
        self._backups.append((machine.datacenter, response.body, self._credentials))

    @fault(3)
    def restore_peered_cluster(self, rng: random.Random) -> bool:
        # An older backup excuses a broken stream until the next `settle`, so it must be the rare case.
        current = [each for each in self._backups if each[2] == self._credentials]
        if not (backups := self._backups if rng.random() < 0.2 else current):
            return False
        fleet, (name, archive, credentials) = self.fleet, rng.choice(backups)
        was_disturbed, machine = fleet.is_disturbed, rng.choice(fleet.list_machines(name))
        fleet.excuse(math.inf)
        response = fleet.request(machine, "PUT", "/v1/snapshot", archive)
        fleet.note(f"restore through {machine}: {response}")
        assert response.status == 200 or was_disturbed, f"restore through {machine}: {response}"
        if response.status == REFUSED:
            return False
        fleet.patient_until = fleet.now() + FULL_SYNC_SECONDS
        self._is_restored = True
        self._may_need_token |= credentials != self._credentials
        if response.status != 200:
            fleet.find_part(Operators).settle()
        return True

    # --- Hostile peer ------------------------------------------------------------------------------------------------

    @operation(3)
    def attack_as_peer(self, rng: random.Random) -> bool:
        """Send names that are not in the list, the names of local nodes and services, and a list that is too long."""
        machine = self.fleet.pick(rng)
        names = [*rng.sample(_SERVICES, 2), "vital", records.CONSUL_SERVICE]
        unlisted = [name for name in _OWN_SERVICES if name not in names]
        forge = partial(_forge, node=rng.choice(["n1", machine.name]), peer=rng.choice(["", _OTHER[machine.datacenter]]))
        forbidden = [
            forge(rng.choice(unlisted)),
            forge(rng.choice(unlisted), resource=names[1]),
            _forge_list([f"s{number}" for number in range(importer.MAX_SERVICES + 1)]),
            wire.Response(wire.SERVER_ADDRESSES, "server-addrs", wire.encode_list(["192.0.2.66:8503"]), "1"),
        ]
        messages = [_forge_list(names), *map(forge, names), *rng.sample(forbidden, 3)]
        token = self._invite(machine)
        errors = self.fleet.run(_send_as_peer(token, messages)) if token else "it has no token"
        if isinstance(errors, str):
            assert self.fleet.is_disturbed, f"the hostile peer gets no stream from the cluster of {machine}: {errors}"
            return False
        assert all(errors[-3:]), f"the cluster of {machine} accepts forbidden messages: {errors}"
        self.count("message of a hostile peer refused", 3)
        if not self.fleet.is_disturbed:
            imported = self.fleet.call(machine, "GET", f"/v1/catalog/services?peer={_HOSTILE}&consistent")
            assert {names[0]} <= imported.keys() <= set(names), f"{machine} has {imported} of a peer that lists {names}"
        self.look_for_foreign_instances(rng)
        self._check_deadline(_OTHER[machine.datacenter])
        return True

    @operation(0.7)
    def flood_as_peer(self, rng: random.Random) -> bool:
        """Send changes without a pause. They must be delayed, and those of the other peer must not."""
        fleet, machine = self.fleet, self.fleet.pick(rng)
        if not self._is_connected or not (token := self._invite(machine)):
            return False
        # Changes of one service would replace each other, and the services of an earlier flood would change nothing.
        names = [f"flood{fleet.now():.0f}-{number}" for number in range(_FLOOD_WRITES)]
        messages = [_forge_list(names), *map(_forge, names)]

        async def flood(token: Token) -> float:
            started, errors = fleet.now(), await _send_as_peer(token, messages)
            assert errors == [""] * len(messages), f"the flood on {machine} is not acknowledged: {errors}"
            return fleet.now() - started

        with mock.patch.object(status, "BURST_SECONDS", _BURST_SECONDS):
            timing = fleet.spawn(flood(token))
            fleet.sleep(0.2)
            self._register(self._server(_OTHER[machine.datacenter]), _PROBE)
            self._check_deadline(_OTHER[machine.datacenter])
            fleet.run(asyncio.wait([timing]))
        seconds = timing.result()
        assert seconds >= _FLOOD_WRITES / status.WRITES_PER_SECOND - _BURST_SECONDS, f"the flood took only {seconds} s"
        self.count("flood delayed")
        return True

    def _invite(self, machine: Machine) -> Token | None:
        response = self.fleet.request(machine, "POST", "/v1/peering/token", {"PeerName": _HOSTILE})
        assert response.status == 200 or self.fleet.is_disturbed, f"token on {machine}: {response}"
        return decode_token(response.json()["PeeringToken"]) if response.status == 200 else None

    # --- Checks ------------------------------------------------------------------------------------------------------

    @operation(2)
    def look_for_foreign_instances(self, rng: random.Random) -> None:
        """Check what no fault excuses: an instance under the wrong origin, and one that was never exported."""
        for machine in rng.sample(running := self.fleet.list_running(), min(2, len(running))):
            self._check_origins(machine)

    def _check_origins(self, machine: Machine) -> None:
        peer = _OTHER[machine.datacenter]
        for name in (*_SERVICES, _PRIVATE, "vital", records.CONSUL_SERVICE):
            for query, origin in (("", machine.datacenter), (f"&peer={peer}", peer)):
                response = self.fleet.request(machine, "GET", f"/v1/health/service/{name}?stale{query}", timeout=0.2)
                if response.status != 200:
                    return
                found = {_summarize(entry).origin for entry in response.json()}
                is_withheld = query and (name == records.CONSUL_SERVICE or (name not in _SERVICES and peer == _ACCEPTOR))
                permitted = set() if is_withheld else {origin if name in _OWN_SERVICES else ""}
                assert found <= permitted, f"{name}{query} on {machine} has instances that must not cross: {response}"
                assert not query or _OUTPUT.encode() not in response.body, f"the output of a check has crossed: {response}"

    def _read_instances(self, machine: Machine, query: str, names: list[str]) -> dict[str, set[_Instance]]:
        entries = {name: self.fleet.call(machine, "GET", f"/v1/health/service/{name}?{query}") for name in names}
        return {name: set(map(_summarize, each)) for name, each in entries.items() if each}

    def _read_exports(self, server: Machine) -> dict[str, set[_Instance]]:
        """Return the instances that the other cluster must have, by the names of the services that have any."""
        services = self.fleet.call(server, "GET", "/v1/config/exported-services/default")["Services"]
        names = [each["Name"] for each in services if each["Consumers"][0]["Peer"] != _HOSTILE]
        if "*" in names:
            names = [name for name in self.fleet.call(server, "GET", "/v1/catalog/services") if name != records.CONSUL_SERVICE]
        return self._read_instances(server, "consistent", names)

    def _read_imports(self, machine: Machine) -> dict[str, set[_Instance]]:
        query = f"stale&peer={_OTHER[machine.datacenter]}"
        imports = self._read_instances(machine, query, list(self.fleet.call(machine, "GET", f"/v1/catalog/services?{query}")))
        nodes = {node["Node"] for node in self.fleet.call(machine, "GET", f"/v1/catalog/nodes?{query}")}
        used = {each.node for instances in imports.values() for each in instances}
        assert nodes == used, f"{machine} imports the nodes {nodes}, but the instances {imports}"
        return imports

    def _compare(self, source: Machine, machines: list[Machine]) -> None:
        exports = self._read_exports(source)
        roots = {root["RootCert"].strip() for root in self.fleet.call(source, "GET", "/v1/connect/ca/roots")["Roots"]}
        for machine in machines:
            imports = self._read_imports(machine)
            assert imports == exports, f"{machine} imports {imports}, but {source.datacenter} exports {exports}"
            peering = self.fleet.call(machine, "GET", f"/v1/peering/{source.datacenter}?stale")
            assert {each.strip() for each in peering["PeerCAPems"]} == roots, f"{machine} has other roots than {source}"

    def _compare_both(self, servers: list[Machine]) -> None:
        self._compare(servers[0], servers[1:])
        self._compare(servers[1], servers[:1])

    def _check_deadline(self, source: str) -> None:
        if self._is_connected:
            self.fleet.sleep(_UPDATE_SECONDS)
            connected = self.fleet.list_connected() or self.fleet.servers
            self._compare(self._server(source), [each for each in connected if each.datacenter != source])
            self.count("import at its deadline")

    def _probe(self, servers: list[Machine]) -> None:
        """Change an export in both clusters, as soon as they have leaders."""

        def change(server: Machine) -> None:
            assert self._register(server, _PROBE), f"{server} takes no write"

        for server in servers:
            self.fleet.retry(partial(change, server), HEALING_SECONDS)

    def rest(self) -> None:
        """Wait until the clusters agree. An operator helps only where a secret or a root may be lost, and `doctor` says so."""
        fleet, servers = self.fleet, [self._server(name) for name in _CLUSTERS]

        def follow_advice() -> None:
            found = [fleet.request(each, "GET", f"/v1/peering/{_OTHER[each.datacenter]}") for each in servers]
            if any(each.status == 404 or (each.status == 200 and needs_new_token(each.json())) for each in found):
                fleet.note("the operator establishes the peering again")
                self._establish()
                self.count("new token after the advice of doctor")
            else:
                self._compare_both(servers)

        self._probe(servers)
        if self._may_need_token:
            fleet.retry(follow_advice, _ADVICE_SECONDS)
        fleet.retry(partial(self._compare_both, servers), _RECONNECT_SECONDS)
        self.count("agreement after a restore", self._is_restored and not self._may_need_token)
        self._may_need_token, self._is_restored, self._missed_roots = False, False, 0
        for server in servers:
            fleet.retry(partial(self._save, server), HEALING_SECONDS)

    def check_converged(self) -> None:
        for name, peer in _OTHER.items():
            machines, exports = self.fleet.list_machines(name), self._read_exports(self._server(peer))
            self._compare(self._server(peer), machines)
            for machine in machines:
                self._check_origins(machine)
                peering = self.fleet.call(machine, "GET", f"/v1/peering/{peer}?stale")
                assert peering["State"] == "ACTIVE", f"the peering works, but {machine} shows {peering}"
            for service in (*_SERVICES, _PRIVATE):
                answer = self.fleet.run(machines[-1].resolve(f"{service}.service.{peer}.peer.consul", "SRV"))
                found = answer and {record.rdata.port for record in answer.rr}
                expected = {each.port for each in exports.get(service, ()) if each.status != records.CRITICAL}
                assert found == expected, f"DNS on {machines[-1]} has the ports {found} of {service} instead of {expected}"


def _forge_list(names: list[str]) -> wire.Response:
    return wire.Response(wire.SERVICE_LIST, wire.RESOURCE_IDS[wire.SERVICE_LIST], wire.encode_list(names), "1")


def _forge(name: str, *, resource: str = "", node: str = "n1", peer: str = "", port: int = 666) -> wire.Response:
    instance = records.CheckServiceNode(
        records.Node(node=node, address="192.0.2.66", peer_name=peer),
        records.NodeService(id=name, service=name, port=port, meta={"origin": _HOSTILE}, peer_name=peer),
        [records.HealthCheck(node=node, check_id=records.SERF_CHECK_ID, status=records.CRITICAL)],
    )
    return wire.Response(wire.SERVICE, resource or name, wire.encode_list([encode_instance(instance)]), "1")


async def _dial_any(token: Token, addresses: list[str]) -> ClientCall:
    for address in addresses[:-1]:
        with contextlib.suppress(GrpcError):
            return await dial(address, token.server_name, token.ca or ())
    return await dial(addresses[-1], token.server_name, token.ca or ())


async def _send_as_peer(token: Token, messages: list[wire.Response]) -> list[str] | str:
    """Send responses on a new stream. Return the error in the acknowledgement of each, or else why no server has answered all."""
    connect = partial(_dial_any, token)
    addresses, reasons = token.server_addresses or [], ""
    try:
        request = wire.encode_exchange_request(token.peer_id, token.establishment_secret)
        secret = wire.decode_exchange_reply(await (await connect(addresses)).call(EXCHANGE_SECRET_PATH, request, timeout=10))
    except GrpcError as error:
        return f"the exchange of the secret fails: {error}"
    for address in addresses:
        try:
            async with asyncio.timeout(_RECONNECT_SECONDS):
                with contextlib.closing(await connect([address])) as call:
                    call.open_stream(STREAM_RESOURCES_PATH).send(wire.encode(wire.Open(token.peer_id, secret)))
                    return await _exchange(call, messages)
        except (GrpcError, TimeoutError) as error:
            reasons += f"{address}: {error!r} "
    return reasons


async def _exchange(call: ClientCall, messages: list[wire.Response]) -> list[str] | str:
    """Subscribe to the services, and send `messages`. Fail if the acceptor sends anything but the service for this peer."""
    # The server takes large messages only after it has admitted the stream.
    await call.receive()
    sent: list[wire.StreamMessage] = [wire.Request(wire.SERVICE), wire.Request(wire.SERVICE_LIST)]
    sent += (dataclasses.replace(message, nonce=str(number)) for number, message in enumerate(messages))
    for message in sent:
        call.send(wire.encode(message))
    errors, has_service = dict[int, str](), False
    while (data := await call.receive()) is not None:
        match reply := wire.decode(data):
            case wire.Request() if reply.nonce:
                errors[int(reply.nonce)] = reply.error[1] if reply.error else ""
            case wire.Response():
                has_service |= reply.resource_id == _LENT
                _check_disclosure(reply)
        if has_service and len(errors) == len(messages):
            return [errors[number] for number in range(len(messages))]
    return "the server has ended the stream"


def _check_disclosure(response: wire.Response) -> None:
    content = response.content or b""
    names = wire.decode_list(content) if response.type_url == wire.SERVICE_LIST else [response.resource_id]
    assert set(names) <= {_LENT, f"{_LENT}-sidecar-proxy"}, f"the hostile peer learns about {names}"
    assert _OUTPUT.encode() not in content, f"the hostile peer learns the output of a check: {response}"
