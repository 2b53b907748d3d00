"""Three datacenters: their outages, restores, rebuilds and promotions, and what operators do afterwards.

Any server may be unreachable, but data is lost only by a minority of the servers of a datacenter, or by all of them at once.
"""

import json
import math
import random
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from tests.framework.agents import HTTP_PORT
from tests.framework.command_line import run
from tests.framework.virtual.agents import VirtualBackEnd
from tests.robustness.simulation.fleet.faults.links_and_processes import Faults
from tests.robustness.simulation.fleet.faults.operators import FULL_SYNC_SECONDS, HEALING_SECONDS, Operators, list_live_members
from tests.robustness.simulation.fleet.fleet import REFUSED, ROOT_TOKEN, Fault, Fleet, Machine
from tests.robustness.simulation.fleet.steps import fault, operation

NAMES: Final = ("dc1", "dc2", "dc3")
SERVICES: Final = ("a", "b", "c")
"""Services of which each server has an instance."""
_REPLICATION_TOKEN: Final = "00000000-0000-4000-8000-000000000004"
_GOSSIP_ATTEMPTS: Final = 3
"""Gossip can miss a member by chance. A keyring operation then fails, and the operator repeats it."""
_AT_ONCE_SECONDS: Final = 0.1
_SHORT_WAIT_SECONDS: Final = 2.5
"""Time that a silent datacenter may cost each server once: a second for a token, and 1.5 s for a failover."""


class Federation(Fleet):
    """Fleet with three datacenters of one or three servers, and a client agent each."""

    def __init__(self, directory: Path, back_end: VirtualBackEnd, rng: random.Random) -> None:
        super().__init__(directory, back_end, rng)
        self.sizes = dict(zip(NAMES, rng.sample([1, 1, 1, 3, 3], len(NAMES)), strict=True))
        # A server that autopilot has removed would miss a rotation of the gossip key.
        self.has_min_quorum = True
        self.primary = NAMES[0]
        self.replicates_tokens = rng.random() < 0.65
        self.token_ttl_seconds = rng.choice([2, 10])
        self.replication_token = rng.choice([ROOT_TOKEN, _REPLICATION_TOKEN])
        self.policies = {**self.policies, "replication": 'acl = "write" operator = "write"'}
        self.tokens = {**self.tokens, _REPLICATION_TOKEN: "replication"}
        self.disturbed_at: dict[str, float] = {}
        """Time of the first fault in each datacenter since all were healthy."""

    def disturb(self, *datacenters: str) -> None:
        # Some faults of a datacenter need the operator's work in `settle`.
        self.excuse(math.inf)
        for name in datacenters:
            self.disturbed_at.setdefault(name, self.now())

    def add_fault(self, fault: Fault) -> None:
        super().add_fault(fault)
        self.disturb(*(machine.datacenter for machine in (fault.machine, *fault.peers)))

    def on_healthy(self) -> None:
        super().on_healthy()
        self.disturbed_at.clear()

    def find_first_fault(self, *datacenters: str) -> float:
        """Return the time since which one of these datacenters or the primary one may not work, or infinity."""
        return min(self.disturbed_at.get(name, math.inf) for name in (self.primary, *datacenters))

    def is_sound(self, *datacenters: str) -> bool:
        return self.find_first_fault(*datacenters) == math.inf

    def pick_in(self, rng: random.Random, datacenter: str) -> Machine:
        machines = self.list_machines(datacenter)
        return rng.choice([each for each in machines if each in self.list_running()] or machines)

    def start(self, machine: Machine) -> None:
        machine.config["primary_datacenter"] = self.primary
        if machine.is_server:
            machine.config["retry_join_wan"] = [server.address for server in self.servers]
        super().start(machine)


class _Backup(NamedTuple):
    datacenter: str
    archive: bytes
    origin: str


class Datacenters(Operators):
    """An *origin* is one cluster of the primary datacenter, named by the ID of its first policy. Empty: a new, empty cluster."""

    fleet: Federation

    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet)
        self._saved: list[_Backup] = []
        self._origins: dict[str, set[str]] = {}
        """Origins that the data of each datacenter may have."""
        self.empty: set[str] = set()
        """Datacenters that were rebuilt since all were healthy."""
        self._restored: set[str] = set()
        """Datacenters that were restored since all were healthy."""
        self.restored_at = -math.inf
        self._needs_root = False
        self.rollbacks = 0
        """Number of restores and promotions, which can make revoked permissions valid again."""

    def configure(self, machine: Machine) -> None:
        fleet, config = self.fleet, machine.config
        config["acl"] |= {"token_ttl": f"{fleet.token_ttl_seconds}s", "enable_token_replication": fleet.replicates_tokens}
        config["connect"] = {"enabled": True}
        if machine.is_server:
            config["acl"]["tokens"]["replication"] = fleet.replication_token
            config |= {"ports": {}, "retry_interval_wan": "2s", "services": [{"name": n, "token": ROOT_TOKEN} for n in SERVICES]}

    # --- Faults ------------------------------------------------------------------------------------------------------

    def _pick(self, rng: random.Random) -> str:
        return rng.choice([self.fleet.primary, *NAMES])

    @fault(5)
    def lose_datacenter(self, rng: random.Random) -> None:
        """Stop its servers, or cut or silence its links to the others. If nothing else is wrong, check that they do not wait."""
        fleet, name, kind = self.fleet, self._pick(rng), rng.choice(["stop", "cut", "silence", "silence"])
        others = [server for server in fleet.servers if server.datacenter != name]
        is_checked = not fleet.has_had_outage and rng.random() < 0.7
        if is_checked:
            self._use_others(name)
        for server in fleet.list_servers(name):
            if kind == "stop":
                fleet.stop(server)
            else:
                fleet.find_part(Faults).separate(server, others, getattr(fleet.back_end.links, kind))
        if is_checked:
            self._check_independence(name, rng.choice([1, 3, 12]))
            assert not self._rotate_key(fleet.pick_in(rng, rng.choice(others).datacenter)), f"a key was rotated without {name}"

    @fault(2)
    def separate_datacenters(self, rng: random.Random) -> None:
        """Disturb the links between two datacenters. Both still reach the third one."""
        links = self.fleet.back_end.links
        first, second = map(self.fleet.list_servers, rng.sample(NAMES, 2))
        kinds: list[Callable[..., None]] = [links.cut, links.silence, partial(links.delay, seconds=rng.choice([0.05, 0.4, 2]))]
        apply = rng.choice(kinds)
        for server in first:
            self.fleet.find_part(Faults).separate(server, second, apply)

    @operation(3)
    def end_faults_of_datacenter(self, rng: random.Random) -> bool:
        name = self._pick(rng)
        faults = [each for each in self.fleet.faults if each.machine.datacenter == name]
        self._end(faults)
        return bool(faults)

    def _end(self, faults: Iterable[Fault]) -> None:
        for each in faults:
            self.fleet.end_fault(each)

    @fault(1.5)
    def rebuild_datacenter(self, rng: random.Random) -> None:
        """Delete the data of all its servers."""
        stopped = self._delete_data(self._pick(rng), keeps_ids=rng.random() < 0.5)
        self._end(stopped if rng.random() < 0.7 else ())

    def _delete_data(self, name: str, *, keeps_ids: bool) -> list[Fault]:
        fleet = self.fleet
        stopped = [fleet.find_part(Faults).delete_data(server, keeps_id=keeps_ids) for server in fleet.list_servers(name)]
        # A server with corrupt files cannot know that they were empty, and would keep the others from founding a cluster.
        fleet.corrupt.update(fleet.list_servers(name))
        self.empty.add(name)
        self._set_origins(name, {""} if name == fleet.primary else self._origins[fleet.primary])
        fleet.patient_until = fleet.now() + FULL_SYNC_SECONDS
        return stopped

    def _set_origins(self, name: str, origins: set[str]) -> None:
        self._origins[name] = set(origins)
        for other in self.empty - {name} if name == self.fleet.primary else ():
            self._origins[other] |= origins

    @fault(1.5)
    def promote_datacenter(self, rng: random.Random) -> bool:
        """Follow docs/operations/federation.md, but do not wait between the restarts.

        The former primary returns as an empty secondary.
        """
        fleet, former = self.fleet, self.fleet.primary
        name = rng.choice([each for each in NAMES if each != former])
        if not fleet.replicates_tokens or name in self.empty:
            return False
        fleet.note(f"{name} becomes the primary datacenter")
        fleet.primary, self._needs_root = name, True
        self.rollbacks += 1
        self._saved.clear()
        self._set_origins(name, self._origins[name])
        stopped = self._delete_data(former, keeps_ids=False)
        for machine in sorted(fleet.machines, key=lambda each: each.datacenter != name):
            if not fleet.has_fault(machine, "stopped"):
                fleet.end_fault(fleet.stop(machine))
                fleet.sleep(rng.choice([0, 0, 3]))
        self._end(stopped if rng.random() < 0.5 else ())
        return True

    # --- Backups -----------------------------------------------------------------------------------------------------

    @operation(4)
    def save_datacenter(self, rng: random.Random) -> bool:
        fleet, name = self.fleet, self._pick(rng)
        if not fleet.is_sound(name):
            return False
        self._save(fleet.pick_in(rng, name))
        return True

    def _save(self, machine: Machine) -> None:
        response = self.fleet.request(machine, "GET", "/v1/snapshot")
        assert response.status == 200, f"backup through {machine}: {response}"
        self._saved.append(_Backup(machine.datacenter, response.body, *self._origins[machine.datacenter]))

    @fault(3)
    def restore_datacenter(self, rng: random.Random) -> bool:
        if not self._saved:
            return False
        fleet, (name, archive, origin) = self.fleet, rng.choice(self._saved)
        # A watcher can see the old permissions before the response arrives.
        self.rollbacks += 1
        response = fleet.request(fleet.pick_in(rng, name), "PUT", "/v1/snapshot", archive)
        fleet.note(f"restore of {name}: {response}")
        assert response.status == 200 or not fleet.is_sound(name), f"restore of {name}: {response}"
        if response.status in (REFUSED, 403):
            return False
        fleet.disturb(name)
        self._restored.add(name)
        self.restored_at = fleet.now()
        fleet.patient_until = fleet.now() + FULL_SYNC_SECONDS
        self._set_origins(name, {origin} if response.status == 200 else self._origins[name] | {origin})
        if response.status != 200:
            # It may still take effect, and undo what later steps do.
            self.settle()
        return True

    # --- Gossip key --------------------------------------------------------------------------------------------------

    @operation(1.5)
    def rotate_gossip_key(self, rng: random.Random) -> bool:
        if self.fleet.has_had_outage:
            return False
        machine = rng.choice(self.fleet.machines)
        assert any(self._rotate_key(machine) for _ in range(_GOSSIP_ATTEMPTS)), "the rotation of the gossip key fails"
        return True

    def _rotate_key(self, machine: Machine) -> bool:
        result = run("keyring", "rotate", "-format=json", f"-http-addr={machine.address}:{HTTP_PORT}", f"-token={ROOT_TOKEN}")
        self.fleet.note(f"keyring rotate on {machine}: {result.code} {result.err}")
        for each in self.fleet.machines if result.code == 0 else ():
            each.config["encrypt"] = json.loads(result.out)["Key"]
        return result.code == 0

    # --- Checks ------------------------------------------------------------------------------------------------------

    def _use_others(self, lost: str) -> list[tuple[float, str]]:
        """Send requests that do not need the datacenter `lost`. Return the slow ones with their seconds."""
        fleet, slow = self.fleet, []
        for name in [each for each in NAMES if each != lost]:
            (third,) = set(NAMES) - {lost, name}
            server, query = fleet.list_servers(name)[0], f"past-{lost}"
            if not fleet.has_had_outage:
                self._prepare_failover(server, query, [lost, third])
            requests = [("PUT", "kv/probe"), ("GET", "health/service/a"), ("GET", f"health/service/a?dc={third}")]
            for machine in fleet.list_machines(name):
                for method, path in [*requests, ("PUT", f"kv/probe?dc={third}"), ("GET", f"query/{query}/execute")]:
                    started, result = fleet.now(), fleet.call(machine, method, f"/v1/{path}")
                    assert result["Nodes"] if "query" in path else result, f"{path} on {machine} without {lost}: {result}"
                    if fleet.now() > started + _AT_ONCE_SECONDS:
                        slow.append((fleet.now() - started, f"{method} {path} on {machine}"))
        return slow

    def _prepare_failover(self, server: Machine, name: str, datacenters: list[str]) -> None:
        """Create a prepared query for a service that only `datacenters` have."""
        service = {"Service": f"{name}-from-{server.datacenter}"}
        for each in datacenters:
            body = {"Node": "external", "Address": "192.0.2.1", "Service": service}
            self.fleet.call(server, "PUT", f"/v1/catalog/register?dc={each}", body)
        if name not in [query["Name"] for query in self.fleet.call(server, "GET", "/v1/query")]:
            query = {"Name": name, "Service": service | {"Failover": {"Datacenters": datacenters}}}
            self.fleet.call(server, "POST", "/v1/query", query)

    def _check_independence(self, lost: str, pause_seconds: float) -> None:
        fleet, slow = self.fleet, []
        for _ in range(5):
            slow += self._use_others(lost)
            fleet.sleep(pause_seconds)
        if fleet.replicates_tokens or lost != fleet.primary:
            assert all("query" in request for _, request in slow), f"requests wait for {lost}, which they do not need: {slow}"
        limit = _SHORT_WAIT_SECONDS * (len(fleet.servers) - fleet.sizes[lost])
        assert sum(seconds for seconds, _ in slow) < limit, f"{lost} costs more than one short wait at each server: {slow}"

    @operation(2)
    def check_kept_copies(self, rng: random.Random | None = None) -> None:
        """Check that no datacenter has copied from another cluster without consent."""
        for server in self.fleet.list_running():
            name = server.datacenter
            if server.is_server and server not in self.fleet.corrupt and name not in self.empty:
                # A follower that has missed the restore still has the policies of the previous origin.
                mode = "consistent" if name in self._restored else "stale"
                response = self.fleet.request(server, "GET", f"/v1/acl/policies?{mode}", timeout=1)
                found = {policy["ID"] for policy in response.json()} if response.status == 200 else self._origins[name]
                assert found & self._origins[name], f"{server} has lost the policies of {self._origins[name]}: {response}"

    @operation(2)
    def try_bootstrap(self, rng: random.Random) -> None:
        self._check_bootstrap(self.fleet.pick(rng))

    def _check_bootstrap(self, machine: Machine) -> None:
        response = self.fleet.request(machine, "PUT", "/v1/acl/bootstrap", token="", timeout=3)
        assert response.status != 200, f"{machine} gives a management token to anyone"

    def recover(self) -> None:
        fleet, primary = self.fleet, self.fleet.list_servers(self.fleet.primary)[0]
        if not self._origins:
            return
        self._check_bootstrap(primary)
        if fleet.primary in self.empty:
            fleet.retry(partial(fleet.create_tokens, primary), HEALING_SECONDS)
        for name in NAMES:
            if name != fleet.primary and self._may_differ(name):
                fleet.sleep(10)
                self.check_kept_copies()
                consent = partial(fleet.call, fleet.list_servers(name)[0], "PUT", "/v1/operator/replication/accept-primary")
                fleet.retry(consent, HEALING_SECONDS)
                self.empty.add(name)
        if self.empty:
            # Registrations that were rejected meanwhile are repeated with the next full sync.
            fleet.patient_until = fleet.now() + FULL_SYNC_SECONDS
        if self._needs_root:
            body = {"Provider": "consul", "Config": {}}
            fleet.retry(partial(fleet.call, primary, "PUT", "/v1/connect/ca/configuration", body), HEALING_SECONDS)
            self._needs_root = False

    def _may_differ(self, name: str) -> bool:
        origins = self._origins[name] | self._origins[self.fleet.primary]
        # Two empty clusters are different ones.
        return len(origins) > 1 or "" in origins

    def _check_healthy(self) -> None:
        super()._check_healthy()
        expected = sorted(f"{server.name}.{server.datacenter}" for server in self.fleet.servers)
        for server in self.fleet.servers:
            alive = list_live_members(self.fleet, server, "?wan=1")
            assert alive == expected, f"{server} has the live members {alive} in the WAN pool instead of {expected}"

    def _check_catalog(self, datacenter: str) -> None:
        super()._check_catalog(datacenter)
        for server in self.fleet.list_servers(datacenter):
            services = self.fleet.call(server, "GET", f"/v1/catalog/node/{server.name}")["Services"]
            assert set(SERVICES) <= set(services), f"the catalog has only the services {list(services)} of {server}"

    def check_converged(self) -> None:
        super().check_converged()
        first = self.fleet.machines[0]
        attempts = (self.fleet.request(first, "GET", "/v1/operator/keyring", timeout=120) for _ in range(_GOSSIP_ATTEMPTS))
        response = next((each for each in attempts if each.status == 200), None)
        assert response, "not all members list their keys"
        for pool in response.json():
            assert pool["PrimaryKeys"] == {first.config["encrypt"]: pool["NumNodes"]}, f"members use other keys: {pool}"

    def check_history(self) -> None:
        super().check_history()
        server = self.fleet.list_servers(self.fleet.primary)[0]
        self._check_bootstrap(server)
        origin = self.fleet.call(server, "GET", "/v1/acl/policy/name/read")["ID"]
        self._origins = {name: {origin} for name in NAMES}
        self.empty.clear()
        self._restored.clear()
        if not self._saved:
            self._save(server)
