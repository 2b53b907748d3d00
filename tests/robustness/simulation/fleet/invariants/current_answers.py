"""The other rule for outages: while an agent can reach a leader, its answers are current, and unreachable instances leave them.

`live_instances.py` accepts errors and old answers, so a protection that never ends would pass it. This part accepts neither at an
agent that can reach a leader, whatever faults the other agents have. A lookup must succeed, and its answer must:

- include each instance that was registered at least `ANSWER_SECONDS` ago,
- omit each instance that was removed or replaced as long ago,
- omit the instance of each machine that no other machine has been able to connect to for the time of failure detection.

`Excuse` lists the exceptions.
"""

import asyncio
import contextlib
import math
import random
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final

from dnslib import RCODE

from discovery.dns.serve_stale import CLIENT_RESPONSE_SECONDS, FAILURE_RECHECK_SECONDS
from discovery.gossip.timing import LAN
from discovery.reads.cluster_tracker import SETTLE_SECONDS
from discovery.server.leader.reconcile_members import _JOIN_WAIT, _RESTART_WAIT
from tests.framework.agents import HTTP_PORT, SERF_PORT, SERVER_PORT
from tests.robustness.simulation.fleet.fleet import (
    ANSWER_SECONDS,
    ATTEMPT_SECONDS,
    CONNECTED_SECONDS,
    ROOT_TOKEN,
    Fault,
    Fleet,
    Machine,
)
from tests.robustness.simulation.fleet.steps import operation
from tests.robustness.simulation.fleet.workloads.background import Background
from tests.robustness.simulation.fleet.workloads.watchers import Watcher

from .answer_order import AnswerOrder
from .live_instances import LiveInstances

RESIDENT: Final = "resident"
"""Service with one instance on each machine, without a check."""
MOVING: Final = "moving"
"""Service on a node without an agent. A new instance keeps replacing the previous one."""
PRIMARY: Final = "primary"
"""Service that has instances only while a step registers them. Otherwise its answers must be empty."""
MIN_REPORTING_CLIENTS: Final = 3
"""Number of clients from which the leader attributes a fault to a client that is the only one to send liveness reports."""
MAX_ROUND_TRIP_SECONDS: Final = ANSWER_SECONDS / 50
"""Latency up to which a link counts as working. A lookup may need many round trips, for example to open a connection."""
_NAMES: Final = (RESIDENT, MOVING, PRIMARY)
_DNS: Final = "DNS"
CACHED: Final = "?cached&passing"
_KINDS: Final = (_DNS, "?passing", "?stale&passing", CACHED)
_EXTERNAL_NODE: Final = {"Node": "external", "Address": "192.0.2.9"}
_LOOKUP_SECONDS: Final = CLIENT_RESPONSE_SECONDS + ANSWER_SECONDS
_MOVE_CHANCE: Final = 0.15
_MAX_SUSPICION_SECONDS: Final = LAN.suspicion_max_timeout_mult * LAN.suspicion_mult * LAN.probe_interval
"""Time after which gossip declares a suspected member failed, even if no other member confirms the suspicion."""


class Excuse(Enum):
    """All the exceptions to the rule, with the end of each."""

    RESTART_GRACE = "an agent has announced its restart. Its instances may stay until `_RESTART_WAIT` after gossip has lost it"
    RECONNECTION = (
        "a fault of the agent or of a server has begun or ended, or the catalog was restored. It ends after `CONNECTED_SECONDS`. "
        "A client that starts while all servers work may only return errors, for `ATTEMPT_SECONDS`"
    )
    DISTRUST = "all servers have lost their data. It ends with a restore, or `SETTLE_SECONDS` after a new token"
    PANIC = "too few instances of a service with a panic threshold pass. It ends when enough pass. No service here has one"
    UNATTRIBUTABLE = (
        "an unreachable agent still reaches a server. It ends when the agent is one of `MIN_REPORTING_CLIENTS` clients, and "
        "no other agent has a fault"
    )


@dataclass
class Instance:
    """Instance that answers identify by its port. Before either time, an answer may include or omit it."""

    port: int
    required_at: float = math.inf
    forbidden_at: float = math.inf


class CurrentAnswers(Background):
    situations = (
        "current answer during a fault",
        "current answer of a starting agent",
        "current answer of a rebuilt cluster",
        "unreachable machine omitted",
        "unreachable client with RPC omitted",
        "replaced primary omitted",
        "order of answers without a leader",
    )
    pause_seconds = 1.0

    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet)
        self._links = fleet.back_end.links
        self._instances: dict[str, list[Instance]] = {name: [] for name in _NAMES}
        self._residents: dict[Machine, int] = {}
        self._last_port = 0
        self._faults: set[Fault] = set()
        self._fault_changed_at: defaultdict[Machine, float] = defaultdict(float)
        """Time at which a fault of each agent last began or ended."""
        self._servers_changed_at = 0.0
        self._reconnected_at: defaultdict[Machine, float] = defaultdict(float)
        self._may_fail_until: defaultdict[Machine, float] = defaultdict(float)
        self._unintroduced: set[frozenset[Machine]] = set()
        """Pairs of agents that have had no gossip since one of them started, so that they may not know each other's address."""
        self._grace_seconds: defaultdict[Machine, float] = defaultdict(float)
        self._is_restoring = False
        self._is_rebuilt = False
        self.distrusted_until = 0.0
        self._order = AnswerOrder()

    def configure(self, machine: Machine) -> None:
        self._residents[machine] = port = self._create_port()
        machine.config["services"] = [{"name": RESIDENT, "port": port, "token": ROOT_TOKEN}]

    def _create_port(self) -> int:
        self._last_port += 1
        return self._last_port

    # --- Instances ---------------------------------------------------------------------------------------------------

    def add(self, name: str) -> Instance:
        """Return a new instance, which the caller registers."""
        self._instances[name].append(instance := Instance(self._create_port()))
        return instance

    def require(self, instance: Instance) -> None:
        instance.required_at = self.fleet.now() + ANSWER_SECONDS

    def forbid(self, instance: Instance) -> None:
        instance.required_at = math.inf
        instance.forbidden_at = min(instance.forbidden_at, self.fleet.now() + ANSWER_SECONDS)

    async def move(self, machine: Machine, name: str = MOVING) -> bool:
        """Replace the instances of a service on the external node with a new one. Return whether that has certainly worked."""
        # A registration with an unknown outcome can still take effect after its removal, so its instance is never judged.
        previous = [each for each in self._instances[name] if each.required_at < math.inf]
        new = self.add(name)
        service = {"ID": f"{name}{new.port}", "Service": name, "Port": new.port}
        if (await machine.send("PUT", "/v1/catalog/register", _EXTERNAL_NODE | {"Service": service})).status != 200:
            return False
        self.require(new)
        for old in previous:
            old.required_at = math.inf
            removal = {"Node": _EXTERNAL_NODE["Node"], "ServiceID": f"{name}{old.port}"}
            if (await machine.send("PUT", "/v1/catalog/deregister", removal)).status != 200:
                return False
            self.forbid(old)
        return True

    def before_restore(self) -> None:
        self._is_restoring = True
        self._is_rebuilt = False
        self.distrusted_until = min(self.distrusted_until, self.fleet.now())

    def after_step(self) -> None:
        self._update()
        self._end_restore()
        super().after_step()

    def _end_restore(self) -> None:
        """Stop judging the instances from before a restore, because the backup may have any of them."""
        if self._is_restoring:
            self._instances = {name: [] for name in _NAMES}
            self._servers_changed_at = self.fleet.now()
            self._is_restoring = False
            self._order.reset(self.fleet.machines, self.fleet.now() + CONNECTED_SECONDS)

    def on_data_lost(self, machine: Machine) -> None:
        if not any(server.data_dir.exists() for server in self.fleet.servers):
            self.distrusted_until = math.inf
            self._order.reset(self.fleet.machines, self.fleet.now())
            for instances in self._instances.values():
                for instance in instances:
                    self.forbid(instance)

    def on_cluster_adopted(self) -> None:
        """Note that an operator has created a token in the new cluster. An agent learns of that when it has reconnected."""
        self._is_rebuilt = True
        self.distrusted_until = self.fleet.now() + SETTLE_SECONDS + CONNECTED_SECONDS

    # --- Who can reach whom ------------------------------------------------------------------------------------------

    def on_fault(self) -> None:
        self._update()

    def on_start(self, machine: Machine) -> None:
        fleet = self.fleet
        self._update()
        self._fault_changed_at[machine] = fleet.now()
        self._order.reset([machine], fleet.now())
        self._unintroduced |= {pair for each in fleet.machines if not self._has_gossip(pair := frozenset({machine, each}))}
        if machine.is_server:
            self._servers_changed_at = fleet.now()
        elif set(fleet.servers) <= set(fleet.list_sound()) and all(self._is_linked(machine, each) for each in fleet.servers):
            self._reconnected_at[machine] = fleet.now()
            self._may_fail_until[machine] = fleet.now() + ATTEMPT_SECONDS
        else:
            self._reconnected_at[machine] = fleet.now() + CONNECTED_SECONDS

    def on_reconnected(self, machine: Machine) -> None:
        """End the reconnection of an agent early, because a write through it has succeeded, and no node failed meanwhile."""
        self._update()
        # A lookup from before the repair can still time out, and then keeps DNS from asking the servers for a moment.
        self._reconnected_at[machine] = self.fleet.now() + CLIENT_RESPONSE_SECONDS + FAILURE_RECHECK_SECONDS

    def _update(self) -> None:
        """Note the faults that have begun or ended since the last call."""
        fleet, faults = self.fleet, set(self.fleet.faults)
        for fault in faults ^ self._faults:
            is_announced = fault.machine in fleet.find_part(LiveInstances).restarting
            self._grace_seconds[fault.machine] = _RESTART_WAIT * is_announced
            if fault.machine.is_server:
                self._servers_changed_at = fleet.now()
            for machine in (fault.machine, *fault.peers):
                self._fault_changed_at[machine] = fleet.now()
                self._reconnected_at[machine] = fleet.now() + CONNECTED_SECONDS
        self._faults = faults
        self._unintroduced = {pair for pair in self._unintroduced if not self._has_gossip(pair)}

    def _has_gossip(self, pair: frozenset[Machine]) -> bool:
        return all(self._links.find_round_trip(one, other, SERF_PORT) <= MAX_ROUND_TRIP_SECONDS for one in pair for other in pair)

    def _is_linked(self, one: Machine, other: Machine) -> bool:
        is_fast = self._links.find_round_trip(one, other, SERVER_PORT) <= MAX_ROUND_TRIP_SECONDS
        return is_fast and frozenset({one, other}) not in self._unintroduced

    def _can_reach_leader(self, machine: Machine) -> bool:
        """Return whether some servers can lead, and the agent reaches all of these, because any of them may be the leader."""
        fleet, running = self.fleet, self.fleet.list_running()
        servers = [each for each in running if each.is_server]
        round_trips = (self._links.find_round_trip(one, other, SERVER_PORT) for one in (machine, *servers) for other in servers)
        if machine not in running or any(MAX_ROUND_TRIP_SECONDS < seconds < math.inf for seconds in round_trips):
            return False

        def can_lead(server: Machine, voters: set[Machine]) -> bool:
            return 2 * sum(self._is_linked(server, each) for each in voters) > len(fleet.servers)

        intact = set(servers) - fleet.corrupt
        has_leader = any(can_lead(each, intact) for each in intact)
        return has_leader and all(self._is_linked(machine, each) for each in servers if can_lead(each, set(servers)))

    def _is_unreachable(self, owner: Machine) -> bool:
        others = [each for each in self.fleet.list_running() if each is not owner]
        can_connect = (self._links.can_connect(each, owner, port) for each in others for port in (SERF_PORT, HTTP_PORT))
        return owner not in self.fleet.list_running() or not any(can_connect)

    def _has_rpc(self, owner: Machine) -> bool:
        calls = [(owner, each) for each in self.fleet.servers if each is not owner]
        # The leader connects to its followers, and a reply in Raft keeps a server healthy.
        calls += [(each, owner) for _, each in calls if owner.is_server]
        return owner in self.fleet.list_running() and any(self._links.can_connect(*call, SERVER_PORT) for call in calls)

    # --- Exceptions --------------------------------------------------------------------------------------------------

    def _find_lookup_excuse(self, machine: Machine, asked_at: float) -> Excuse | None:
        if asked_at < self.distrusted_until:
            return Excuse.DISTRUST
        if self._is_restoring or asked_at < max(self._reconnected_at[machine], self._servers_changed_at + CONNECTED_SECONDS):
            return Excuse.RECONNECTION
        return None

    def find_detection_seconds(self) -> float:
        """Return the time in which lookups drop an unreachable machine, even if other members are not working."""
        return self.fleet.find_death_seconds() + _MAX_SUSPICION_SECONDS

    def _find_instance_excuse(self, owner: Machine, unreachable_seconds: float) -> Excuse | None:
        fleet = self.fleet
        if unreachable_seconds < self.find_detection_seconds() + self._grace_seconds[owner]:
            return Excuse.RESTART_GRACE
        is_only_fault = all(fault.machine is owner for fault in fleet.faults)
        is_isolated = is_only_fault and not owner.is_server and len(fleet.clients) >= MIN_REPORTING_CLIENTS
        return Excuse.UNATTRIBUTABLE if self._has_rpc(owner) and not is_isolated else None

    def _list_unreachable(self, asked_at: float) -> Iterator[Machine]:
        """Yield the machines whose instances must have left the answers."""
        # A leader that has restarted waits for the members that it does not know.
        if asked_at < self._servers_changed_at + CONNECTED_SECONDS + _JOIN_WAIT:
            return
        for owner in dict.fromkeys(fault.machine for fault in self.fleet.faults):
            # The fault of another agent can decide whether a running agent is reachable, or the only one that reports.
            causes = self.fleet.machines if owner in self.fleet.list_running() else [owner]
            seconds = asked_at - max(self._fault_changed_at[each] for each in causes)
            is_detected = seconds >= self.find_detection_seconds() and self._is_unreachable(owner)
            if is_detected and not self._find_instance_excuse(owner, seconds):
                yield owner

    # --- Lookups -----------------------------------------------------------------------------------------------------

    async def act(self) -> None:
        machine = self.rng.choice(self.fleet.list_running() or self.fleet.machines)
        if self.rng.random() < _MOVE_CHANCE and not self._is_restoring and self.distrusted_until < math.inf:
            await self.move(machine)
        else:
            await self.ask(machine, self.rng.choice(_NAMES), self.rng.choice([_DNS, self.rng.choice(_KINDS)]))

    @operation(8)
    def keep_faults(self, rng: random.Random) -> bool:
        """Leave the current faults in place until all exceptions with a fixed duration have ended, and ask all agents."""
        if not self.fleet.faults:
            return False
        self.fleet.sleep(max(CONNECTED_SECONDS + _JOIN_WAIT, self.find_detection_seconds()) + ANSWER_SECONDS)
        self.ask_everything(self.fleet.list_running())
        return True

    def wait_until_judged(self) -> None:
        """Let time pass until no exception applies in a fleet without faults."""
        self._update()
        self._end_restore()
        ends = (self.distrusted_until, self._servers_changed_at + CONNECTED_SECONDS, *self._reconnected_at.values())
        self.fleet.sleep(max(0, max(ends) - self.fleet.now()))

    def ask_everything(self, machines: list[Machine]) -> None:
        """Look up each service in each way at some agents."""

        async def ask_all() -> None:
            await asyncio.gather(*(self.ask(each, name, kind) for each in machines for name in _NAMES for kind in _KINDS))

        self.fleet.run(ask_all())

    @contextlib.contextmanager
    def watching(self, machine: Machine, name: str) -> Iterator[None]:
        """Judge each change that a blocking query reports. Lookups would miss an instance that returns only for a moment."""

        def report(entries: list[dict[str, Any]]) -> None:
            self._judge(machine, name, "blocking query", self.fleet.now(), {entry["Service"]["Port"] for entry in entries})

        watcher = Watcher(self.fleet, machine, f"health/service/{name}?passing&", "", report, ROOT_TOKEN)
        yield
        watcher.task.cancel()

    async def ask(self, machine: Machine, name: str, kind: str = _DNS) -> bool:
        """Judge one lookup, and return whether the agent has responded."""
        asked_at = self.fleet.now()
        found: set[int] | str
        if kind == _DNS:
            answer = await machine.resolve(f"{name}.service.consul", "SRV", timeout=_LOOKUP_SECONDS)
            has_responded = answer is not None
            if answer is not None and answer.header.rcode in (RCODE.NOERROR, RCODE.NXDOMAIN):
                found = {record.rdata.port for record in answer.rr}
            else:
                found = "no response" if answer is None else RCODE[answer.header.rcode]
        else:
            response = await machine.send("GET", f"/v1/health/service/{name}{kind}", timeout=_LOOKUP_SECONDS)
            has_responded = response.status > 0
            found = {entry["Service"]["Port"] for entry in response.json()} if response.status == 200 else str(response)
        self._judge(machine, name, kind, asked_at, found)
        has_record = kind == CACHED or (kind == _DNS and "dns_config" in machine.config)
        is_same_cluster = not self._is_restoring and asked_at >= self.distrusted_until
        if name == MOVING and has_record and is_same_cluster and not (machine.is_server or isinstance(found, str)):
            if problem := self._order.judge(machine, kind, found, asked_at, self.fleet.now()):
                self.complain(f"{kind} for {name} on {machine} at {asked_at:.3f} is older than before: {problem}", lambda: False)
            self.count("order of answers without a leader", not self._can_reach_leader(machine))
        return has_responded

    def _judge(self, machine: Machine, name: str, kind: str, asked_at: float, found: set[int] | str) -> None:
        """Check the ports in an answer that has just arrived, or the description of a failure."""
        fleet = self.fleet
        self._update()
        if self._find_lookup_excuse(machine, asked_at) or not self._can_reach_leader(machine):
            return
        faults = [f"{fault.machine} {fault.kind}" for fault in fleet.faults]

        def reject(problem: str) -> None:
            text = f"{kind} for {name} on {machine} at {asked_at:.3f} is not current: {problem}, with the faults {faults}"
            self.complain(text, lambda: False)

        is_starting = asked_at < self._may_fail_until[machine]
        if isinstance(found, str):
            if not is_starting:
                reject(f"it fails with {found}")
            return
        for instance in self._instances[name]:
            if instance.port in found and asked_at >= instance.forbidden_at:
                reject(f"it has the instance {instance.port}, {asked_at - instance.forbidden_at:.1f} s after its deadline")
            if instance.port not in found and asked_at >= instance.required_at:
                reject(f"it omits the instance {instance.port}, {asked_at - instance.required_at:.1f} s after its deadline")
        for owner in self._list_unreachable(asked_at) if name == RESIDENT else ():
            if self._residents[owner] in found:
                reject(f"it has the instance of the unreachable machine {owner}")
            self.count("unreachable client with RPC omitted" if self._has_rpc(owner) else "unreachable machine omitted")
        self.count("current answer during a fault", bool(faults))
        self.count("current answer of a starting agent", is_starting)
        self.count("current answer of a rebuilt cluster", self._is_rebuilt)
        self.count("replaced primary omitted", name == PRIMARY and bool(found) and not faults and len(self._instances[name]) > 1)
