"""Generated histories of registrations and faults, after which lookups must return the instances that `model.py` has as healthy.

docs/testing.md describes the environment variables.
"""

import asyncio
import io
import itertools
import os
import tempfile
from collections.abc import Callable, Coroutine, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar
from unittest import mock
from urllib.parse import quote

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.internal.conjecture.providers import HypothesisProvider
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule, run_state_machine_as_test

from discovery.telemetry import Logs
from discovery.telemetry.logs import LogOptions
from tests.cluster.agents import SERF_PORT, SERVER_PORT
from tests.cluster.virtual_time import VirtualTimeLoop

from .cluster import ROOT_TOKEN, Cluster
from .model import (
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

T = TypeVar("T")

ALL_FEATURES: Final = "api,files,service-case,check-case,odd-ids,broken-checks,tokens,maintenance,restarts,partitions"
FEATURES: Final = set(os.environ.get("HEALTH_MODEL_FEATURES", ALL_FEATURES).split(","))
EXAMPLES: Final = int(os.environ.get("HEALTH_MODEL_EXAMPLES", "36"))
STEPS: Final = int(os.environ.get("HEALTH_MODEL_STEPS", "20"))

QUIET_SECONDS: Final = 4.0
"""Virtual time without a change that ends a quiet period: several runs of each check, but far less than between full syncs."""
RECOVERY_SECONDS: Final = 31.0
"""The same after an outage, when an agent may wait 30 s before it retries."""
MEMORY_FOLDER: Final = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
"""Place for the data directories. On a disk, fsync would take most of the time."""

NAMES: Final = ("web", "db")
PLAIN_IDS: Final = ("", "web", "db", "alive", "ready")
HOSTILE_SERVICE_IDS: Final = ("WEB", "ärger", "Ärger", "a/b", "a//b/", "web:1", "a\u00a0%2F?", "consul", "Consul")
HOSTILE_CHECK_IDS: Final = ("ready", "ALIVE", "prüfung", "PRÜFUNG", "a/../b", "service:Web", "serfHealth", *RESERVED_CHECK_IDS)
BROKEN_ADDRESSES: Final = ("db..example.test:80", f"{'a' * 64}.test:80", "127.0.0.1:99999", "[::1:80", "a\0b:80", "127.0.0.1:x")


def if_enabled(feature: str, values: Sequence[T]) -> Sequence[T]:
    return values if feature in FEATURES else ()


def generate_ids(plain: Sequence[str], feature: str, spellings: Sequence[str], odd: Sequence[str]) -> st.SearchStrategy[str]:
    """Return a strategy that draws from each enabled group equally often, so that IDs collide in short histories."""
    groups = [plain, if_enabled(feature, spellings), if_enabled("odd-ids", odd)]
    return st.one_of([st.sampled_from(group) for group in groups if group])


nodes = st.sampled_from(["client", "client", "server"])
picks = st.integers(0, 5)
"""Position in a list of existing services or checks."""
check_definitions = st.builds(
    CheckDefinition,
    id=generate_ids([""], "check-case", ["alive", "Alive"], HOSTILE_CHECK_IDS),
    kind=st.sampled_from([TTL, "tcp", "http"]),
    target=st.sampled_from([0, 1]) | st.sampled_from([0, 0, 0, 1, *if_enabled("broken-checks", BROKEN_ADDRESSES)]),
    status=st.sampled_from(["", PASSING]),
)
service_definitions = st.builds(
    ServiceDefinition,
    id=generate_ids(NAMES, "service-case", ["web", "Web"], HOSTILE_SERVICE_IDS),
    name=st.sampled_from([*NAMES, *if_enabled("service-case", ["WEB"])]),
    checks=st.lists(check_definitions, max_size=2).map(tuple),
)


def step(
    *features: str, when: Callable[["HealthMachine"], object] = lambda machine: True, **arguments: Any
) -> Callable[[Callable[..., Coroutine[Any, Any, None]]], Callable[..., None]]:
    """Declare a rule that needs `features`, and applies `when` it has an effect. A quiet period follows, unless `hurry`."""

    def declare(action: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
        def run(self: "HealthMachine", hurry: bool, **values: Any) -> None:
            self.loop.run(action(self, **values))
            self.record_state()
            if not hurry:
                self.loop.run(self.verify())

        run.__name__ = action.__name__
        if not FEATURES.issuperset(features):
            return run
        return precondition(lambda machine: bool(when(machine)))(rule(hurry=st.booleans(), **arguments)(run))

    return declare


def pick_from(values: Sequence[T], pick: int) -> T:
    return values[pick % len(values)]


class HealthMachine(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.cleanup = ExitStack()
        self.models = {"client": NodeModel(), "server": NodeModel()}
        self.targets_up = {0}
        self.instances: dict[int, tuple[str, ServiceDefinition]] = {}
        """Node and definition of every instance so far, by port."""
        self.token_numbers = itertools.count(100)
        self.deleted_tokens: set[str] = set()
        self.is_cut_off = False
        self.quiet_seconds = QUIET_SECONDS
        self.responses: list[tuple[str, set[int]]] = []
        """What the watchers have received since the last quiet period."""
        self.permitted: set[int] = set()
        """Ports of the instances that may have been healthy at some moment since then."""
        self.uninterrupted: set[tuple[str, str, str]] = set()
        """Node, ID and name of the instances that were healthy at every moment since then."""

    # --- Start and end -----------------------------------------------------------------------------------------------

    @initialize(seed=st.integers(0, 3))
    def start(self, seed: int) -> None:
        self.log = io.StringIO()
        logs = self.cleanup.enter_context(closing(Logs(LogOptions(), self.log)))
        folder = Path(self.cleanup.enter_context(tempfile.TemporaryDirectory(dir=MEMORY_FOLDER)))
        self.loop = self.cleanup.enter_context(closing(VirtualTimeLoop(seed)))
        self.cluster = Cluster(folder, logs)
        self.cleanup.callback(lambda: self.loop.run(self.stop()))
        self.loop.run(self.start_cluster())

    async def start_cluster(self) -> None:
        await self.cluster.start()
        await self.cluster.targets[0].set_up(True)
        await self.create_token()
        self.watchers = [asyncio.create_task(self.cluster.server.watch(name, partial(self.receive, name))) for name in NAMES]
        await self.cluster.wait_for_gossip(is_client_alive=True)

    async def stop(self) -> None:
        self.loop.block_ports()
        await self.cluster.stop()
        remaining = asyncio.all_tasks() - {asyncio.current_task()}
        for task in remaining:
            task.cancel()
        await asyncio.gather(*remaining, return_exceptions=True)

    def teardown(self) -> None:
        self.cleanup.close()

    # --- Requests ----------------------------------------------------------------------------------------------------

    async def create_token(self) -> None:
        self.token = f"00000000-0000-4000-8000-{next(self.token_numbers):012}"
        self.accessor = await self.cluster.create_token(self.token, "register")

    def create_instance(self, node: str, service: ServiceDefinition) -> ServiceDefinition:
        instance = replace(service, port=len(self.instances) + 1, token=self.token)
        self.instances[instance.port] = node, instance
        return instance

    def list_services(self) -> list[tuple[str, ServiceDefinition]]:
        return [(node, service) for node, model in self.models.items() for service in model.services.values()]

    def list_checks(self, *kinds: str) -> list[tuple[str, Check]]:
        checks = [(node, check) for node, model in self.models.items() for check in model.checks.values()]
        return [(node, check) for node, check in checks if not kinds or check.definition.kind in kinds]

    def encode_check(self, check: CheckDefinition, id_key: str) -> dict[str, object]:
        address = check.target if isinstance(check.target, str) else self.cluster.targets[check.target].address
        periodic = {check.kind: address if check.kind == "tcp" else f"http://{address}/", "interval": "1s"}
        return {id_key: check.id, "name": "check", "status": check.status, **({TTL: "24h"} if check.kind == TTL else periodic)}

    def encode_service(self, service: ServiceDefinition, id_key: str) -> dict[str, object]:
        checks = [self.encode_check(check, id_key) for check in service.checks]
        return {"id": service.id, "name": service.name, "port": service.port, "checks": checks}

    def is_refusable(self, node: str, services: Sequence[ServiceDefinition], checks: Sequence[CheckDefinition] = ()) -> bool:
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

    async def put(self, node: str, path: str, body: object = None, *, token: str = ROOT_TOKEN, may_fail: bool = False) -> bool:
        """Send a request to an agent, and return whether it was accepted. Without servers, an agent may not know the token."""
        response = await self.cluster.nodes[node].request("PUT", f"/v1/agent/{path}", body, token)
        is_alone = node == "client" and (self.is_cut_off or self.quiet_seconds == RECOVERY_SECONDS)
        assert response.status == 200 or may_fail or is_alone, f"PUT {path}: {response}"
        return response.status == 200

    # --- Rules -------------------------------------------------------------------------------------------------------

    @step("api", node=nodes, service=service_definitions, replace_checks=st.booleans())
    async def register_service(self, node: str, service: ServiceDefinition, replace_checks: bool) -> None:
        service = self.create_instance(node, service)
        path = "service/register" + ("?replace-existing-checks=true" if replace_checks else "")
        body = self.encode_service(service, "CheckID")
        if await self.put(node, path, body, token=self.token, may_fail=self.is_refusable(node, [service])):
            self.models[node].put_service(service, replace_checks=replace_checks)

    @step("api", when=list_services, pick=picks)
    async def deregister_service(self, pick: int) -> None:
        node, service = pick_from(self.list_services(), pick)
        if await self.put(node, f"service/deregister/{quote(service.id, safe='')}"):
            self.models[node].remove_service(fold(service.id))

    @step("api", when=list_services, pick=picks, check=check_definitions, of_node=st.booleans())
    async def register_check(self, pick: int, check: CheckDefinition, of_node: bool) -> None:
        node, service = pick_from(self.list_services(), pick)
        service_id, may_fail = "" if of_node else service.id, self.is_refusable(node, [], [check])
        check = replace(check, id=check.id or f"extra:{fold(service_id)}")
        body = self.encode_check(check, "ID") | {"ServiceID": service_id}
        if await self.put(node, "check/register", body, token=self.token, may_fail=may_fail):
            self.models[node].put_check(check.id, check, fold(service_id), self.token)

    @step("api", when=list_checks, pick=picks)
    async def deregister_check(self, pick: int) -> None:
        node, check = pick_from(self.list_checks(), pick)
        if await self.put(node, f"check/deregister/{quote(check.id, safe='')}"):
            del self.models[node].checks[fold(check.id)]

    @step(when=lambda machine: machine.list_checks(TTL), pick=picks)
    async def toggle_ttl_check(self, pick: int) -> None:
        node, check = pick_from(self.list_checks(TTL), pick)
        status = CRITICAL if PASSING in check.statuses else PASSING
        if await self.put(node, f"check/update/{quote(check.id, safe='')}", {"Status": status}):
            check.statuses, check.is_reported = {status}, True

    @step(when=lambda machine: machine.list_checks("tcp", "http"), number=st.integers(0, 1))
    async def toggle_target(self, number: int) -> None:
        self.targets_up ^= {number}
        await self.cluster.targets[number].set_up(number in self.targets_up)

    @step("maintenance", when=list_services, pick=picks, of_node=st.booleans())
    async def toggle_maintenance(self, pick: int, of_node: bool) -> None:
        node, picked = pick_from(self.list_services(), pick)
        model, service = self.models[node], None if of_node else picked
        check_id = f"_service_maintenance:{service.id}" if service else "_node_maintenance"
        path = f"service/maintenance/{quote(service.id, safe='')}" if service else "maintenance"
        present = model.checks.get(fold(check_id))
        enable = present is None or present.definition.kind != MAINTENANCE
        if await self.put(node, f"{path}?enable={str(enable).lower()}"):
            model.checks.pop(fold(check_id), None)
            if enable:
                key, token = (fold(service.id), service.token) if service else ("", ROOT_TOKEN)
                model.put_check(check_id, CheckDefinition(check_id, MAINTENANCE), key, token)

    @step("files", node=nodes, service=service_definitions)
    async def write_file(self, node: str, service: ServiceDefinition) -> None:
        await self.reload(node, self.models[node].files | {fold(service.id): self.create_instance(node, service)})

    @step("files", when=list_services, pick=picks)
    async def remove_file(self, pick: int) -> None:
        """Remove the file of a service if it has one, and reload."""
        node, service = pick_from(self.list_services(), pick)
        await self.reload(node, {key: each for key, each in self.models[node].files.items() if key != fold(service.id)})

    async def reload(self, node: str, files: dict[str, ServiceDefinition]) -> None:
        model, agent = self.models[node], self.cluster.nodes[node]
        services = [self.encode_service(each, "id") | {"token": each.token} for each in files.values()]
        previous, agent.definitions = agent.definitions, {"services": services}
        agent.write_config()
        if await self.put(node, "reload", may_fail=self.is_refusable(node, list(files.values()))):
            model.files = files
            model.apply_files(agent.list_check_ids())
        else:
            agent.definitions = previous

    @step("tokens", when=list_services)
    async def delete_token(self) -> None:
        """Delete the token of all registrations so far. Later ones use a new token."""
        await self.cluster.server.call("DELETE", f"/v1/acl/token/{self.accessor}")
        self.deleted_tokens.add(self.token)
        await self.create_token()

    @step("restarts", when=list_services, node=nodes, until_failed=st.booleans(), swap_case=st.booleans())
    async def restart(self, node: str, until_failed: bool, swap_case: bool) -> None:
        agent = self.cluster.nodes[node]
        self.expect_outage()
        await agent.stop()
        if node == "client" and until_failed:
            await self.cluster.wait_for_gossip(is_client_alive=False)
            agent.name = agent.name.swapcase() if swap_case else agent.name
        await agent.start()
        self.models[node].restart(agent.list_check_ids())
        await self.cluster.server.wait_for("/v1/acl/token/self", bool)

    @step("partitions", when=lambda machine: machine.instances)
    async def toggle_partition(self) -> None:
        self.expect_outage()
        self.is_cut_off = not self.is_cut_off
        self.loop.block_ports(*((SERVER_PORT, SERF_PORT) if self.is_cut_off else ()))

    def expect_outage(self) -> None:
        self.quiet_seconds = RECOVERY_SECONDS
        self.uninterrupted.clear()

    # --- Expectations ------------------------------------------------------------------------------------------------

    def receive(self, name: str, ports: set[int]) -> None:
        self.responses.append((name, ports))

    def identify(self, port: int) -> tuple[str, str, str]:
        node, service = self.instances[port]
        return node, fold(service.id), fold(service.name)

    def find_expected(self) -> tuple[set[int], set[int]]:
        """Return the ports that lookups must return now, and those that they may return."""
        required: set[int] = set()
        permitted: set[int] = set()
        for node, model in self.models.items():
            for key, service in model.services.items():
                if not model.can_be_healthy(key):
                    continue
                permitted.add(service.port)
                if model.list_tokens_of(key) & self.deleted_tokens:
                    permitted |= {port for port in self.instances if self.identify(port)[:2] == (node, key)}
                elif model.is_healthy(key):
                    required.add(service.port)
        if self.is_cut_off:
            required = {port for port in required if self.instances[port][0] == "server"}
        return required, permitted

    def record_state(self) -> None:
        for model in self.models.values():
            model.run_checks(self.targets_up, is_certain=False)
        required, permitted = self.find_expected()
        self.permitted |= permitted
        self.uninterrupted &= set(map(self.identify, required))

    async def wait_until_quiet(self) -> None:
        await self.cluster.wait_for_gossip(is_client_alive=not self.is_cut_off)
        for _ in range(20):
            count = len(self.responses)
            await asyncio.sleep(QUIET_SECONDS if self.is_cut_off else self.quiet_seconds)
            if len(self.responses) == count:
                self.quiet_seconds = QUIET_SECONDS
                return
        raise AssertionError(f"the catalog does not stop changing: {self.responses[-10:]}")

    async def verify(self) -> None:
        """Wait for a quiet period. Then compare all lookups with the model, and all responses of the watchers."""
        try:
            await self.wait_until_quiet()
            assert not any(watcher.done() for watcher in self.watchers), self.watchers
            required, permitted = await self.verify_lookups()
            self.verify_watchers()
        except Exception as error:
            error.add_note(f"instances by port: {self.instances}\nlog of the agents:\n{self.log.getvalue()[-3000:]}")
            raise
        self.permitted, self.uninterrupted = permitted, set(map(self.identify, required))
        self.responses.clear()

    async def verify_lookups(self) -> tuple[set[int], set[int]]:
        """Compare HTTP and DNS with the model. Return the ports that they must return, and those that they may return."""
        reachable = {node: agent for node, agent in self.cluster.nodes.items() if node == "server" or not self.is_cut_off}
        failing: set[tuple[str, str]] = set()
        for node, model in self.models.items():
            model.run_checks(self.targets_up, is_certain=True)
            for actual in self.cluster.nodes[node].list_checks():
                check = model.checks.get(fold(actual.check_id))
                if check is not None and check.id == actual.check_id and actual.status in check.statuses:
                    check.statuses = {actual.status}
                if actual.status == CRITICAL:
                    failing.add((node, fold(actual.service_id)))
        required, permitted = self.find_expected()
        permitted = {port for port in permitted if self.instances[port][0] in reachable}
        for name, agent in itertools.product(NAMES, reachable.values()):
            for look_up in (agent.look_up_http, agent.look_up_dns):
                found, where = await look_up(name), f"{look_up.__name__}({name}) on {agent.name}"
                known = {port for port in found if self.identify(port)[:2] in failing}
                assert not known, f"{where} returns ports {known}, whose agent has a critical check for them"
                own = {port for port in permitted if self.identify(port)[2] == name}
                assert not found - own, f"{where} returns ports {found - own}, which are not healthy"
                assert not (required & own) - found, f"{where} lacks the healthy ports {(required & own) - found}"
        return required, permitted

    def verify_watchers(self) -> None:
        for name, ports in self.responses:
            assert ports <= self.permitted, f"a watcher of {name} got ports {ports - self.permitted}, which were not healthy"
            missing = {each for each in self.uninterrupted if each[2] == name} - set(map(self.identify, ports))
            assert not missing, f"a watcher of {name} missed {missing}, which were healthy all the time"


@pytest.mark.timeout(600 + 10 * EXAMPLES)
@pytest.mark.parametrize("examples", [max(1, EXAMPLES // 3), pytest.param(EXAMPLES, marks=pytest.mark.long)])
def test_lookups_return_exactly_the_healthy_instances(examples: int) -> None:
    assert set(ALL_FEATURES.split(",")) >= FEATURES, f"HEALTH_MODEL_FEATURES must be a part of {ALL_FEATURES}"
    limits = settings(
        max_examples=examples,
        phases=[Phase.generate, Phase.shrink],
        stateful_step_count=STEPS,
        suppress_health_check=list(HealthCheck),
        report_multiple_bugs=False,
    )
    # Hypothesis also draws constants of all imported modules, so the histories would depend on the other tests of the process.
    with mock.patch.object(HypothesisProvider, "_maybe_draw_constant", return_value=None):
        run_state_machine_as_test(HealthMachine, settings=limits)
