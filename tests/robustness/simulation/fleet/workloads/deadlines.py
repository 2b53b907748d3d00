"""The main job with its deadlines: when an instance fails or recovers, lookups follow in time.

Each machine has one instance of a service, which fails and recovers beside all steps. With a TCP check, its port closes. With
a TTL check, its heartbeats stop. Clients ask DNS and `?passing` at each agent, and keep a blocking query open there.
An answer is judged if `Fleet.list_connected` has its agent:

- It has the instance of a connected machine if that has been up for `DEADLINE_SECONDS`, and lacks it if it has been
  down for as long.
- It lacks the instance of a dead machine.

docs/guides/health-checks.md states the same promise.
"""

import asyncio
import math
import random
from dataclasses import dataclass, field
from typing import Final

from dnslib import RCODE

from tests.framework.virtual.event_loop import START_SECONDS
from tests.robustness.simulation.fleet.faults.links_and_processes import Faults
from tests.robustness.simulation.fleet.faults.operators import Operators
from tests.robustness.simulation.fleet.fleet import ANSWER_SECONDS, ROOT_TOKEN, Fleet, Machine
from tests.robustness.simulation.fleet.steps import fault, operation

from .background import Background
from .services import Target
from .watchers import Watcher

_SERVICE: Final = "vital"
_PATH: Final = f"health/service/{_SERVICE}?passing"
_INTERVAL_SECONDS: Final = 2
"""Interval of a TCP check, and also the TTL, so that both kinds have the same deadline."""
_HEARTBEAT_SECONDS: Final = 1.5
_TICK_SECONDS: Final = 0.1
"""Time by which a check may run late (`local/checks/periodic.py`)."""
DEADLINE_SECONDS: Final = _INTERVAL_SECONDS + _TICK_SECONDS + ANSWER_SECONDS
_JOIN_WAIT_SECONDS: Final = 30.0
"""Further time for which a restarted leader waits for a member that it does not know (`server/leader/reconcile_members.py`)."""
_WATCH_SECONDS: Final = 20.0
_MIN_SHARE: Final = 0.45
"""It is above the quarter that a whole run needs, because other histories have less."""
_DISTURBED_FACTOR: Final = 3
"""How much longer the pauses are while no answer is judged. The lookups then only fill the caches."""
_KINDS: Final = ("lookup in DNS", "lookup with ?passing", "blocking query")
JUDGED_LOOKUPS: Final = tuple(f"judged {kind}" for kind in _KINDS)
JUDGED_SECONDS: Final = "second with deadlines"


@dataclass
class _Instance:
    port: int
    """Number by which the answers identify it."""
    has_ttl: bool
    target: Target = field(default_factory=Target, repr=False)
    is_up: bool = True
    changed_at: float = -math.inf
    hidden_until: float = -math.inf
    """Time until which a check of its node, from another part, may keep it out of the answers."""


class Deadlines(Background):
    situations = (
        *JUDGED_LOOKUPS,
        JUDGED_SECONDS,
        "failed check at its deadline",
        "expired TTL check at its deadline",
        "recovered check at its deadline",
        "dead machine at its deadline",
        "deadline after a fault without settle",
    )
    pause_seconds = 2.0

    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet)
        self._instances: dict[Machine, _Instance] = {}
        self._watchers: dict[Machine, Watcher] = {}
        self._rebuilt: set[str] = set()
        """Datacenters whose servers have all lost their data since the last `rest`."""

    def configure(self, machine: Machine) -> None:
        has_ttl = random.Random(f"check {machine.config['node_id']}").random() < 0.35
        instance = self._instances[machine] = _Instance(len(self._instances) + 1, has_ttl)
        self.fleet.run(instance.target.set_up(True))
        check = {"tcp": instance.target.address, "interval": f"{_INTERVAL_SECONDS}s"}
        if has_ttl:
            check = {"ttl": f"{_INTERVAL_SECONDS}s"}
            self.fleet.spawn(self._send_heartbeats(machine))
        # Other parts replace the key `services`.
        machine.config["service"] = {"name": _SERVICE, "port": instance.port, "token": ROOT_TOKEN, "check": check}

    def prepare(self) -> None:
        super().prepare()
        self._add_watchers()
        self.fleet.spawn(self._count_seconds())

    def close(self) -> None:
        for instance in self._instances.values():
            self.fleet.run(instance.target.set_up(False))

    def _add_watchers(self) -> None:
        for machine in [each for each in self.fleet.machines if each not in self._watchers]:
            mode = self.rng.choice(["", "", "stale&", "cached&"])
            self._watchers[machine] = Watcher(self.fleet, machine, f"{_PATH}&", mode, lambda entries: None, ROOT_TOKEN)

    def on_data_lost(self, machine: Machine) -> None:
        if not any(server.data_dir.exists() for server in self.fleet.list_servers(machine.datacenter)):
            self._rebuilt.add(machine.datacenter)

    def rest(self) -> None:
        """Also restart the watchers that have an index of a lost cluster. The new one answers it only with its next change."""
        super().rest()
        for machine in [each for each in self._watchers if each.datacenter in self._rebuilt]:
            self._watchers.pop(machine).task.cancel()
        self._rebuilt.clear()
        self._add_watchers()

    def after_step(self) -> None:
        self._add_watchers()
        for machine, instance in self._instances.items():
            if any(part.may_hide(machine) for part in self.fleet.parts):
                instance.hidden_until = math.inf
            elif instance.hidden_until == math.inf:
                instance.hidden_until = self.fleet.now() + ANSWER_SECONDS
        super().after_step()

    # --- Steps -------------------------------------------------------------------------------------------------------

    @operation(0.3)
    def wait_for_deadlines(self, rng: random.Random) -> None:
        """Let time pass until the deadlines have applied for a while. Only faults that need an operator make it settle."""
        fleet = self.fleet
        if fleet.excused_until == math.inf or fleet.has_hostile_members:
            fleet.find_part(Operators).settle()
        keeps_dead = rng.random() < 0.5
        while fleet.faults and not (keeps_dead and fleet.has_only_dead_minority()):
            fleet.end_fault(fleet.faults[0])
        self._watch_for(_WATCH_SECONDS)

    @operation(0.3)
    def stay_calm(self, rng: random.Random) -> None:
        """Let time pass after `wait_for_deadlines`, until the deadlines have applied in `_MIN_SHARE` of the whole history."""
        fleet = self.fleet
        missing = _MIN_SHARE * (fleet.now() - START_SECONDS) - fleet.checked[JUDGED_SECONDS]
        fleet.sleep(max(0, missing / (1 - _MIN_SHARE)))

    @fault(0.3)
    def lose_machine(self, rng: random.Random) -> bool:
        """Let a machine of a sound fleet die with a healthy instance, and wait until lookups must have dropped that."""
        fleet = self.fleet
        if not fleet.is_sound_for_long or len(fleet.sizes) > 1:
            return False
        victim = fleet.pick_victim(rng)
        instance = self._instances[victim]
        # A time in the future keeps the clients from closing the port.
        instance.is_up, instance.changed_at = True, math.inf
        fleet.run(instance.target.set_up(True))
        fleet.sleep(DEADLINE_SECONDS)
        # The fleets with faults of disks lack the part that disturbs links.
        if rng.random() < 0.5 or not any(isinstance(part, Faults) for part in fleet.parts):
            fleet.stop(victim)
        else:
            fleet.find_part(Faults).separate(victim, [], fleet.back_end.links.silence, is_total=True)
        instance.changed_at = fleet.excused_until
        self._watch_for(_WATCH_SECONDS / 2)
        return True

    def _watch_for(self, seconds: float) -> None:
        fleet = self.fleet
        self.after_step()
        while fleet.now() < fleet.excused_until:
            fleet.sleep(fleet.excused_until - fleet.now() + 0.001)
        for machine in fleet.list_connected():
            self.begin(self._ask(machine))
        fleet.sleep(seconds)

    # --- What clients do ---------------------------------------------------------------------------------------------

    def find_pause_factor(self) -> float:
        return 1 if self.fleet.list_connected() else _DISTURBED_FACTOR

    async def _count_seconds(self) -> None:
        while True:
            await asyncio.sleep(1)
            self.count(JUDGED_SECONDS, not self.is_resting and bool(self.fleet.list_connected()))

    async def _send_heartbeats(self, machine: Machine) -> None:
        while machine in self.fleet.machines:
            next_at = self.fleet.now() + _HEARTBEAT_SECONDS
            if self._instances[machine].is_up and machine in self.fleet.list_running():
                await machine.send("PUT", f"/v1/agent/check/pass/service:{_SERVICE}", timeout=ANSWER_SECONDS)
            await asyncio.sleep(next_at - self.fleet.now())

    async def act(self) -> None:
        """Fill the caches of an agent, change an instance, and ask again at the deadline."""
        fleet = self.fleet
        machine = self.rng.choice(fleet.list_running() or fleet.machines)
        await self._ask(machine)
        # The last change of an instance is judged before the next one.
        limit = fleet.now() - DEADLINE_SECONDS - ANSWER_SECONDS
        if not (owners := [each for each in fleet.machines if self._instances[each].changed_at < limit]):
            return
        instance = self._instances[owner := self.rng.choice(owners)]
        instance.is_up, instance.changed_at = not instance.is_up, fleet.now()
        fleet.note(f"the instance {instance.port} on {owner} {'recovers' if instance.is_up else 'fails'}")
        await instance.target.set_up(instance.is_up)
        await asyncio.sleep(DEADLINE_SECONDS + 0.001)
        await self._ask(machine)
        connected = fleet.list_connected()
        for each in connected:
            self._judge("blocking query", each, fleet.now(), self._read_watcher(each))
        change = "recovered" if instance.is_up else "expired TTL" if instance.has_ttl else "failed"
        self.count(f"{change} check at its deadline", {machine, owner} <= set(connected))

    async def _ask(self, machine: Machine) -> None:
        for kind, look_up in zip(_KINDS, (self._resolve, self._list_passing), strict=False):
            asked_at = self.fleet.now()
            self._judge(kind, machine, asked_at, await look_up(machine))

    async def _resolve(self, machine: Machine) -> set[int] | str:
        """Return the ports of the instances, or the description of a failure. The next two methods do the same."""
        answer = await machine.resolve(f"{_SERVICE}.service.consul", "SRV", timeout=ANSWER_SECONDS)
        if answer is None or answer.header.rcode not in (RCODE.NOERROR, RCODE.NXDOMAIN):
            return str(answer)
        return {record.rdata.port for record in answer.rr}

    async def _list_passing(self, machine: Machine) -> set[int] | str:
        response = await machine.send("GET", f"/v1/{_PATH}", timeout=ANSWER_SECONDS)
        return {entry["Service"]["Port"] for entry in response.json()} if response.status == 200 else str(response)

    def _read_watcher(self, machine: Machine) -> set[int] | str:
        last = self._watchers[machine].last if machine in self._watchers else None
        return {entry["Service"]["Port"] for entry in last.json()} if last else "no response"

    # --- Checks ------------------------------------------------------------------------------------------------------

    def _judge(self, kind: str, machine: Machine, asked_at: float, found: set[int] | str) -> None:
        """Check an answer that has just arrived. A fault since `asked_at` has moved `excused_until` beyond that time."""
        fleet, connected = self.fleet, self.fleet.list_connected()
        if machine not in connected or asked_at < fleet.excused_until:
            return
        where = f"the {kind} on {machine} at {asked_at:.3f}, {asked_at - fleet.excused_until:.1f} s after the last excuse,"
        assert not isinstance(found, str), f"{where} fails: {found}"
        self.count(f"judged {kind}")
        self.count("deadline after a fault without settle", fleet.has_had_outage and not fleet.faults)
        for owner, instance in self._instances.items():
            if owner.datacenter != machine.datacenter:
                continue
            if owner in connected:
                if asked_at >= instance.changed_at + DEADLINE_SECONDS:
                    self._compare(instance, found, asked_at, f"{where} is late for {instance} on {owner}: {found}")
            elif (is_first := fleet.first_death in fleet.faults) or asked_at > fleet.excused_until + _JOIN_WAIT_SECONDS:
                assert instance.port not in found, f"{where} is late for the dead machine {owner}: {found}"
                self.count("dead machine at its deadline", is_first and instance.is_up)

    def _compare(self, instance: _Instance, found: set[int], asked_at: float, text: str) -> None:
        if not instance.is_up:
            assert instance.port not in found, text
        elif instance.port not in found:
            # The current step may be adding a check of the node.
            self.complain(text, lambda: asked_at < instance.hidden_until)

    def check_converged(self) -> None:
        for machine in self.fleet.machines:
            instances = [self._instances[each] for each in self.fleet.list_machines(machine.datacenter)]
            permitted = {each.port for each in instances if each.is_up}
            required = permitted - {each.port for each in instances if each.hidden_until > self.fleet.now()}
            answers = [self.fleet.run(self._resolve(machine)), self.fleet.run(self._list_passing(machine))]
            for kind, found in zip(_KINDS, [*answers, self._read_watcher(machine)], strict=True):
                text = f"the {kind} on {machine} has {found} instead of {permitted}"
                assert not isinstance(found, str), text
                assert required <= found <= permitted, text
