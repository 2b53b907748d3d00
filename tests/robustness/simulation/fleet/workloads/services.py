"""Registrations with hostile names, through the API and files.

Lookups must return the instances that `invariants/model.py` has as healthy.

Watchers never get an instance that was not healthy at some moment since the last quiet period. They never miss one that was
healthy all the time.
"""

import asyncio
import contextlib
import random
import socket
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final
from urllib.parse import quote

from dnslib import RCODE

from discovery.storage.pending_files import RETRY_SECONDS
from tests.framework.agents import fresh_address
from tests.robustness.simulation.fleet.fleet import NO_RESPONSE, ROOT_TOKEN, Fleet, Machine, Part
from tests.robustness.simulation.fleet.invariants.model import (
    CRITICAL,
    MAINTENANCE,
    PASSING,
    RESERVED_CHECK_IDS,
    TTL,
    Check,
    CheckDefinition,
    NodeModel,
    ServiceDefinition,
    fold,
)
from tests.robustness.simulation.fleet.steps import operation

from .watchers import Watchers

NAMES: Final = ("web", "db")
PLAIN_IDS: Final = ("", "web", "db", "alive", "ready")
HOSTILE_SERVICE_IDS: Final = ("WEB", "ärger", "Ärger", "a/b", "a//b/", "web:1", "a\u00a0%2F?", "consul", "Consul")
HOSTILE_CHECK_IDS: Final = ("ready", "ALIVE", "prüfung", "PRÜFUNG", "a/../b", "service:Web", "serfHealth", *RESERVED_CHECK_IDS)
BROKEN_ADDRESSES: Final = ("db..example.test:80", f"{'a' * 64}.test:80", "127.0.0.1:99999", "[::1:80", "a\0b:80", "127.0.0.1:x")
_TARGET_PORT: Final = 9998
_FILTER: Final = quote('Service.Meta.stage matches "^te"')


def draw_check(rng: random.Random) -> CheckDefinition:
    """Return a definition. Each group of IDs is equally likely, so that IDs collide in short histories."""
    targets: list[int | str] = [0, 0, 0, 0, 1, 1, rng.choice(BROKEN_ADDRESSES)]
    check_id = rng.choice(rng.choice([[""], [""], ["alive", "Alive"], HOSTILE_CHECK_IDS]))
    return CheckDefinition(
        check_id, rng.choice([TTL, TTL, "tcp", "http"]), rng.choice(targets), rng.choice(["", PASSING, PASSING])
    )


def draw_service(rng: random.Random) -> ServiceDefinition:
    service_id = rng.choice(rng.choice([NAMES, NAMES, ["web", "Web"], HOSTILE_SERVICE_IDS]))
    checks = tuple(draw_check(rng) for _ in range(rng.randrange(3)))
    return ServiceDefinition(
        service_id, rng.choice([*NAMES, "WEB"]), checks, rng.choice(["", "test", "live"]), rng.random() < 0.3
    )


class _Responder(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self._transport.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
        self._transport.close()


class Target:
    """Port that TCP and HTTP checks can reach while it is up."""

    def __init__(self) -> None:
        self._host = fresh_address()
        self.address = f"{self._host}:{_TARGET_PORT}"
        self._server: asyncio.Server | None = None

    async def set_up(self, is_up: bool) -> None:
        if is_up and self._server is None:
            listener = socket.create_server((self._host, _TARGET_PORT))
            self._server = await asyncio.get_running_loop().create_server(_Responder, sock=listener)
        elif not is_up and self._server is not None:
            self._server.close()
            self._server = None


class Services(Part):
    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet)
        self.models: defaultdict[Machine, NodeModel] = defaultdict(NodeModel)
        self.targets, self.targets_up = [Target(), Target()], {0}
        self.instances: dict[int, tuple[Machine, ServiceDefinition]] = {}
        """Node and definition of every instance so far, by port."""
        self.token, self.accessor = "", ""
        self.deleted_tokens: set[str] = set()
        self.restarted: set[Machine] = set()
        """Agents whose model lacks their last start, because they have not listed their checks since."""
        self.open_tags: set[int] = set()
        """Ports of the instances whose agent may have taken older tags from the catalog for overrides."""
        self.responses: list[tuple[str, set[int]]] = []
        """What the watchers have received since the last quiet period."""
        self.permitted: set[int] = set()
        """Ports of the instances that may have been healthy at some moment since then."""
        self.uninterrupted: set[tuple[Machine, str, str]] = set()
        """Node, ID and name of the instances that were healthy at every moment since then."""

    def prepare(self) -> None:
        self.fleet.run(self.targets[0].set_up(True))
        for name, machine in zip(NAMES * 2, self.fleet.machines[:2] + self.fleet.machines[-1:] * 2, strict=True):
            self.fleet.find_part(Watchers).add(machine, f"health/service/{name}?passing&", "", partial(self.receive, name))

    def close(self) -> None:
        for target in self.targets:
            self.fleet.run(target.set_up(False))

    # --- Requests ----------------------------------------------------------------------------------------------------

    def has_token(self, node: Machine) -> bool:
        """Create the token for registrations if there is none. Return whether that has succeeded."""
        if not self.token:
            response = self.fleet.request(node, "PUT", "/v1/acl/token", {"Policies": [{"Name": "register"}]})
            assert response.status == 200 or self.fleet.is_disturbed, f"new token on {node}: {response}"
            if response.status == 200:
                self.token, self.accessor = response.json()["SecretID"], response.json()["AccessorID"]
                # As in Consul, a follower rejects a token until it has applied its creation.
                self.fleet.sleep(0.2)
        return bool(self.token)

    def create_instance(self, node: Machine, service: ServiceDefinition) -> ServiceDefinition:
        instance = replace(service, port=len(self.instances) + 1, token=self.token)
        self.instances[instance.port] = node, instance
        return instance

    def read_checks(self, node: Machine) -> list[dict[str, Any]]:
        """Return the checks of an agent, and apply its last start to the model."""
        checks = list(self.fleet.call(node, "GET", "/v1/agent/checks", timeout=60).values())
        if node in self.restarted:
            self.restarted.remove(node)
            self.models[node].restart((check["CheckID"], check["ServiceID"]) for check in checks)
            self.after_step()
        return checks

    def list_nodes(self) -> list[Machine]:
        """Return the agents that run, and whose model is up to date."""
        for node in self.fleet.list_sound() if self.fleet.has_one_bad_server_at_most() else ():
            if node in self.restarted:
                # The agent knows no token until it has found a server.
                with contextlib.suppress(AssertionError):
                    self.read_checks(node)
        return [node for node in self.fleet.list_running() if node not in self.restarted]

    def pick_node(self, rng: random.Random) -> Machine | None:
        """Return an agent for a new registration. Most go to two agents, so that they meet earlier ones."""
        nodes = self.list_nodes()
        node = rng.choice([nodes[-1], nodes[-1], nodes[0], rng.choice(nodes)]) if nodes else None
        return node if node and self.has_token(node) else None

    def pick_service(self, rng: random.Random) -> tuple[Machine, ServiceDefinition] | None:
        services = [(node, service) for node in self.list_nodes() for service in self.models[node].services.values()]
        return rng.choice(services) if services else None

    def pick_check(self, rng: random.Random, *kinds: str) -> tuple[Machine, Check] | None:
        checks = [(node, check) for node in self.list_nodes() for check in self.models[node].checks.values()]
        checks = [(node, check) for node, check in checks if not kinds or check.definition.kind in kinds]
        return rng.choice(checks) if checks else None

    def encode_check(self, check: CheckDefinition, id_key: str) -> dict[str, object]:
        address = check.target if isinstance(check.target, str) else self.targets[check.target].address
        periodic = {check.kind: address if check.kind == "tcp" else f"http://{address}/", "interval": "1s"}
        return {id_key: check.id, "name": "check", "status": check.status, **({TTL: "24h"} if check.kind == TTL else periodic)}

    def encode_service(self, service: ServiceDefinition, id_key: str) -> dict[str, object]:
        checks = [self.encode_check(check, id_key) for check in service.checks]
        return {
            "id": service.id,
            "name": service.name,
            "port": service.port,
            "checks": checks,
            "tags": [str(service.port)],
            "meta": ({"stage": service.stage} if service.stage else {}) | ({"team": "a"} if service.port % 3 else {}),
            "enable_tag_override": service.has_tag_override,
        }

    def is_refusable(self, node: Machine, services: Sequence[ServiceDefinition], checks: Sequence[CheckDefinition] = ()) -> bool:
        """Return whether definitions have an odd ID or address, or an ID that is in use in another spelling or service."""
        model = self.models[node]
        new = [(name, fold(each.id)) for each in services for name, _ in each.list_checks()] + [(c.id, "?") for c in checks]
        used = {*new, *((check.id, check.service) for check in model.checks.values())}
        ids = {each.id for each in (*services, *model.services.values())}
        return (
            any(isinstance(check.target, str) for check in (*checks, *(c for each in services for c in each.checks)))
            or any(name not in PLAIN_IDS for name in (*(each.id for each in services), *(c.id for c in checks)))
            or any(check.id not in PLAIN_IDS for each in services for check in each.checks)
            or len({fold(name) for name in ids}) < len(ids)
            or len({fold(name) for name, _ in used}) < len(used)
            or len(set(new)) < len(new)
        )

    def put(self, node: Machine, path: str, body: object = None, *, token: str = ROOT_TOKEN, may_fail: bool = False) -> bool:
        """Send a request to an agent, and return whether it was accepted. Without servers, an agent may not know the token."""
        response = self.fleet.request(node, "PUT", f"/v1/agent/{path}", body, token=token, timeout=120)
        self.fleet.note(f"PUT {path} {body or ''} on {node}: {response.status} {response.body[:100]!r}")
        assert response.status != NO_RESPONSE, f"PUT {path} on {node} gets no response"
        assert response.status == 200 or may_fail or self.fleet.is_disturbed, f"PUT {path} on {node}: {response}"
        if b"the change is in effect" in response.body:
            # The model has no unsaved changes. So repair the disk, and let the agent save the change before it can restart.
            (bad_disk,) = (each for each in self.fleet.faults if each.machine is node and each.kind.endswith(" disk"))
            self.fleet.end_fault(bad_disk)
            self.fleet.sleep(RETRY_SECONDS + 1)
            return True
        return response.status == 200

    # --- Steps -------------------------------------------------------------------------------------------------------

    @operation(6)
    def register_service(self, rng: random.Random) -> bool:
        node = self.pick_node(rng)
        return node is not None and self.register(node, draw_service(rng), rng.random() < 0.5)

    @operation(3)
    def register_again(self, rng: random.Random) -> bool:
        """Repeat a definition with another port and tag, through the API or the file that it is from."""
        if not (picked := self.pick_service(rng)) or not self.has_token(picked[0]):
            return False
        node, service = picked
        if fold(service.id) in self.models[node].from_files:
            return self.reload(node, self.models[node].files | {fold(service.id): self.create_instance(node, service)})
        return self.register(node, service, rng.random() < 0.5)

    def register(self, node: Machine, service: ServiceDefinition, replace_checks: bool) -> bool:
        service = self.create_instance(node, service)
        path = "service/register" + ("?replace-existing-checks=true" if replace_checks else "")
        body = self.encode_service(service, "CheckID")
        if self.put(node, path, body, token=self.token, may_fail=self.is_refusable(node, [service])):
            self.models[node].put_service(service, replace_checks=replace_checks)
        return True

    @operation(1.5)
    def deregister_service(self, rng: random.Random) -> bool:
        if not (picked := self.pick_service(rng)):
            return False
        node, service = picked
        if self.put(node, f"service/deregister/{quote(service.id, safe='')}"):
            self.models[node].remove_service(fold(service.id))
        return True

    @operation(2)
    def register_check(self, rng: random.Random) -> bool:
        if not (picked := self.pick_service(rng)) or not self.has_token(picked[0]):
            return False
        (node, service), check = picked, draw_check(rng)
        service_id, may_fail = "" if rng.random() < 0.3 else service.id, self.is_refusable(node, [], [check])
        check = replace(check, id=check.id or f"extra:{fold(service_id)}")
        body = self.encode_check(check, "ID") | {"ServiceID": service_id}
        if self.put(node, "check/register", body, token=self.token, may_fail=may_fail):
            self.models[node].put_check(check.id, check, fold(service_id), self.token)
        return True

    @operation(1.5)
    def deregister_check(self, rng: random.Random) -> bool:
        if not (picked := self.pick_check(rng)):
            return False
        node, check = picked
        if self.put(node, f"check/deregister/{quote(check.id, safe='')}"):
            del self.models[node].checks[fold(check.id)]
        return True

    @operation(3)
    def toggle_ttl_check(self, rng: random.Random) -> bool:
        if not (picked := self.pick_check(rng, TTL)):
            return False
        node, check = picked
        status = CRITICAL if PASSING in check.statuses else PASSING
        if self.put(node, f"check/update/{quote(check.id, safe='')}", {"Status": status}):
            self.models[node].report(check.id, status)
        return True

    @operation(1.5)
    def toggle_target(self, rng: random.Random) -> None:
        number = rng.randrange(2)
        self.targets_up ^= {number}
        self.fleet.note(f"targets that are up: {[self.targets[each].address for each in self.targets_up]}")
        self.fleet.run(self.targets[number].set_up(number in self.targets_up))

    @operation(3)
    def toggle_maintenance(self, rng: random.Random) -> bool:
        if not (picked := self.pick_service(rng)):
            return False
        node, model, service = picked[0], self.models[picked[0]], None if rng.random() < 0.2 else picked[1]
        check_id = f"_service_maintenance:{service.id}" if service else "_node_maintenance"
        path = f"service/maintenance/{quote(service.id, safe='')}" if service else "maintenance"
        present = model.checks.get(fold(check_id))
        enable = present is None or present.definition.kind != MAINTENANCE
        if self.put(node, f"{path}?enable={str(enable).lower()}"):
            model.checks.pop(fold(check_id), None)
            if enable:
                key, token = (fold(service.id), service.token) if service else ("", ROOT_TOKEN)
                model.put_check(check_id, CheckDefinition(check_id, MAINTENANCE), key, token)
        return True

    @operation(3)
    def write_file(self, rng: random.Random) -> bool:
        if not (node := self.pick_node(rng)):
            return False
        service = self.create_instance(node, draw_service(rng))
        return self.reload(node, self.models[node].files | {fold(service.id): service})

    @operation(1.5)
    def remove_file(self, rng: random.Random) -> bool:
        """Remove the file of a service if it has one, and reload."""
        if not (picked := self.pick_service(rng)):
            return False
        node, service = picked
        return self.reload(node, {key: each for key, each in self.models[node].files.items() if key != fold(service.id)})

    def reload(self, node: Machine, files: dict[str, ServiceDefinition]) -> bool:
        model, previous = self.models[node], node.config
        node.config = previous | {
            "services": [self.encode_service(each, "id") | {"token": each.token} for each in files.values()]
        }
        node.write_config()
        self.fleet.note(f"files of {node}: {node.config['services']}")
        if self.put(node, "reload", may_fail=self.is_refusable(node, list(files.values()))):
            model.files = files
            model.apply_files((check["CheckID"], check["ServiceID"]) for check in self.read_checks(node))
        else:
            node.config = previous
        return True

    @operation(0.5)
    def delete_registration_token(self, rng: random.Random) -> bool:
        """Delete the token of all registrations so far. Later ones use a new token."""
        if not self.token:
            return False
        response = self.fleet.request(self.fleet.pick(rng), "DELETE", f"/v1/acl/token/{self.accessor}")
        assert response.status == 200 or self.fleet.is_disturbed, f"deletion of a token: {response}"
        self.deleted_tokens.add(self.token)
        self.token = ""
        return True

    # --- Events ------------------------------------------------------------------------------------------------------

    def on_start(self, machine: Machine) -> None:
        if self.models[machine].services or self.models[machine].checks or self.models[machine].files:
            self.restarted.add(machine)
        self.after_step()

    def on_data_lost(self, machine: Machine) -> None:
        self.models[machine] = NodeModel(files=self.models[machine].files)
        self.open_tags |= {port for port, (node, _) in self.instances.items() if node is machine}

    def may_hide(self, machine: Machine) -> bool:
        return any(not check.service for check in self.models[machine].checks.values())

    def describe_state(self, machine: Machine) -> str:
        return self.token

    def on_restore(self, state: str, called: int, is_certain: bool) -> None:
        self.deleted_tokens |= {service.token for _, service in self.instances.values()} - {state}
        if self.token != state:
            self.deleted_tokens.add(self.token)
            self.token = ""
        self.permitted |= self.instances.keys()
        self.open_tags |= self.instances.keys()

    def receive(self, name: str, entries: list[dict[str, Any]]) -> None:
        self.responses.append((name, {entry["Service"]["Port"] for entry in entries}))
        self.fleet.note(f"a watcher of {name} gets the ports {self.responses[-1][1]}")

    # --- Expectations ------------------------------------------------------------------------------------------------

    def identify(self, port: int) -> tuple[Machine, str, str]:
        node, service = self.instances[port]
        return node, fold(service.id), fold(service.name)

    def find_expected(self) -> tuple[set[int], set[int]]:
        """Return the ports that lookups must return now, and those that they may return."""
        required: set[int] = set()
        permitted: set[int] = set()
        for node in self.fleet.machines:
            model = self.models[node]
            if node in self.restarted:
                permitted |= {service.port for service in (*model.services.values(), *model.files.values())}
                continue
            for key, service in model.services.items():
                if not model.can_be_healthy(key):
                    continue
                permitted.add(service.port)
                if model.list_tokens_of(key) & self.deleted_tokens:
                    permitted |= {port for port in self.instances if self.identify(port)[:2] == (node, key)}
                elif model.is_healthy(key):
                    required.add(service.port)
        return required, permitted

    def after_step(self) -> None:
        for model in self.models.values():
            model.run_checks(self.targets_up, is_certain=False)
        required, permitted = self.find_expected()
        self.permitted |= permitted
        self.uninterrupted &= set() if self.fleet.has_had_outage else set(map(self.identify, required))

    def check_available(self, machine: Machine) -> None:
        """Check that lookups work, and return no instance of an agent that the others cannot hear."""
        silent = {fault.machine for fault in self.fleet.faults if fault.is_total} | set(self.fleet.retired)
        sound = set(self.fleet.list_sound()) if all(fault.is_total for fault in self.fleet.faults) else set()
        required = {port for port in self.find_expected()[0] if self.instances[port][0] in sound}
        self.check_lookups(machine, required, {port for port, (node, _) in self.instances.items() if node not in silent})

    def check_converged(self) -> None:
        failing: set[tuple[Machine, str]] = set()
        for node in self.fleet.machines:
            checks, model = self.read_checks(node), self.models[node]
            model.run_checks(self.targets_up, is_certain=True)
            for actual in checks:
                check = model.checks.get(fold(actual["CheckID"]))
                if check is not None and check.id == actual["CheckID"] and actual["Status"] in check.statuses:
                    check.statuses = {actual["Status"]}
                if actual["Status"] == CRITICAL:
                    failing.add((node, fold(actual["ServiceID"])))
        required, permitted = self.find_expected()
        for machine in self.fleet.machines:
            self.check_lookups(machine, required, {port for port in permitted if self.identify(port)[:2] not in failing})
        for name in NAMES:
            self.check_details(name, required)

    def check_lookups(self, machine: Machine, required: set[int], permitted: set[int]) -> None:
        for name in NAMES:
            entries = self.fleet.call(machine, "GET", f"/v1/health/service/{name}?passing")
            try:
                answer = machine.dns(f"{name}.service.consul", "SRV", tcp=True)
            except TimeoutError:
                raise AssertionError(f"DNS on {machine} does not respond") from None
            assert answer.header.rcode in (RCODE.NOERROR, RCODE.NXDOMAIN), f"DNS on {machine}: {answer}"
            own = {port for port in self.instances if self.identify(port)[2] == name}
            results = {"HTTP": {entry["Service"]["Port"] for entry in entries}, "DNS": {each.rdata.port for each in answer.rr}}
            for protocol, found in results.items():
                where = f"{protocol} for {name} on {machine}"
                assert found <= permitted & own, f"{where} returns ports {found - (permitted & own)}, which are not healthy"
                assert required & own <= found, f"{where} lacks the healthy ports {(required & own) - found}"

    def check_details(self, name: str, required: set[int]) -> None:
        """Check the tags of the instances, and what a filter selects."""
        machine, path = self.fleet.machines[-1], f"/v1/health/service/{name}?passing"
        services = {entry["Service"]["Port"]: entry["Service"] for entry in self.fleet.call(machine, "GET", path)}
        for port in services.keys() & required:
            if not (self.instances[port][1].has_tag_override and port in self.open_tags):
                assert services[port]["Tags"] == [str(port)], f"the catalog has old tags: {services[port]}"
        selected = {entry["Service"]["Port"] for entry in self.fleet.call(machine, "GET", f"{path}&filter={_FILTER}")}
        expected = {port for port in services if self.instances[port][1].stage == "test"}
        assert selected == expected, f"a filter selects the ports {selected} instead of {expected}"

    def check_history(self) -> None:
        for name, ports in self.responses:
            assert ports <= self.permitted, f"a watcher of {name} got ports {ports - self.permitted}, which were not healthy"
            missing = {each for each in self.uninterrupted if each[2] == name} - set(map(self.identify, ports))
            assert not missing, f"a watcher of {name} missed {missing}, which were healthy all the time"
        required, self.permitted = self.find_expected()
        self.uninterrupted = set(map(self.identify, required))
        self.responses.clear()
