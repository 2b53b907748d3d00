"""The rule for outages: no successful answer omits an instance whose check passes and whose agent can reach a quorum.

`workloads/deadlines.py` judges answers only after a fault has stopped being an excuse. This part judges them during faults, at
every agent. Each machine has an instance whose check always passes. An error or a timeout is acceptable, but an answer without it
is not.

1. While the fleet is healthy, a lookup at some agent returns the instance. From then on, that lookup must keep returning it.
2. One of the cases in `Exemption` applies to the instance. No lookup has to return it any longer.
3. The fleet is healthy again, and step 1 repeats.

An exemption cannot end together with its fault. The node stays critical until its agent has synced, and a stale read can show
that state for as long as any server or cache is behind. `workloads/deadlines.py` limits the time until the instance returns.
"""

import asyncio
from collections import defaultdict
from enum import Enum
from functools import partial
from typing import Any, Final

from dnslib import RCODE

from discovery.gossip.timing import LAN
from tests.framework.agents import SERF_PORT, SERVER_PORT
from tests.robustness.simulation.fleet.faults.operators import FAILOVER_SECONDS
from tests.robustness.simulation.fleet.fleet import ROOT_TOKEN, Fleet, Machine
from tests.robustness.simulation.fleet.workloads.background import Background
from tests.robustness.simulation.fleet.workloads.watchers import Watcher

_SERVICE: Final = "steady"
_PATH: Final = f"health/service/{_SERVICE}?passing"
_DNS: Final = "DNS"
_MODES: Final = ("", "stale&", "cached&")
_LOOKUP_SECONDS: Final = 2.0
"""Timeout of a lookup. DNS falls back to a stale answer after 1.8 s."""
_HEALTHY_FACTOR: Final = 8
"""How much longer the pauses are in a healthy fleet, whose answers `workloads/deadlines.py` already judges."""


class Exemption(Enum):
    """All the cases in which an answer may omit a live instance, with the reason for each."""

    AGENT_DOWN = "its agent is stopped or paused, which looks like a dead machine. An announced restart is not exempt"
    NO_QUORUM = "the network keeps its agent from a quorum, which looks like a lost zone. Stopped servers alone are not exempt"
    NO_GOSSIP = "its client agent has lost all gossip, and clients send no steady heartbeat"
    NODE_CHECK = "its node has another check, which may be failing"
    RESTORE = "a restore has brought back an older catalog"
    NEW_CLUSTER = "all servers have lost their data. DNS at a client with `serve_stale_for` is not exempt"


class LiveInstances(Background):
    situations = ("live instance during a fault", "live instance beside a fault of its agent")
    pause_seconds = 0.5

    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet)
        self.restarting: set[Machine] = set()
        """Agents that have announced a restart, and will return within the grace period."""
        self.token = ""
        """Secret with which the instances are registered."""
        self._is_settled = False
        self._ports: dict[Machine, int] = {}
        """Ports of the registered instances, by which the answers identify them."""
        self._watchers: dict[Machine, Watcher] = {}
        self._required: defaultdict[tuple[Machine, str], set[Machine]] = defaultdict(set)
        """Machines whose instances an answer must have, by the agent that is asked and the kind of lookup."""

    def prepare(self) -> None:
        super().prepare()
        # A new cluster would accept the root token, and so would not stay empty.
        token = self.fleet.call(self.fleet.servers[0], "PUT", "/v1/acl/token", {"Policies": [{"Name": "register"}]})
        self.token = token["SecretID"]

    def rest(self) -> None:
        """Also give new and wiped machines their instance and their watcher."""
        super().rest()
        for machine in self.fleet.machines:
            if machine not in self._ports:
                self.fleet.retry(partial(self._register, machine), FAILOVER_SECONDS)
            if machine not in self._watchers:
                report = partial(self._judge_entries, machine, "blocking query")
                self._watchers[machine] = Watcher(self.fleet, machine, f"{_PATH}&", self.rng.choice(_MODES), report, ROOT_TOKEN)

    def _register(self, machine: Machine) -> None:
        port = int(machine.name[1:])
        service = {"Name": _SERVICE, "Port": port, "Check": {"TTL": "100h"}}
        self.fleet.call(machine, "PUT", "/v1/agent/service/register", service, token=self.token)
        self.fleet.call(machine, "PUT", f"/v1/agent/check/pass/service:{_SERVICE}")
        self._ports[machine] = port

    # --- Exemptions --------------------------------------------------------------------------------------------------

    def _find_exemption(self, owner: Machine) -> Exemption | None:
        fleet = self.fleet
        if fleet.has_fault(owner, "stopped", "paused", "leaving") and owner not in self.restarting:
            return Exemption.AGENT_DOWN
        if self._is_cut_off(owner):
            return Exemption.NO_QUORUM
        if not owner.is_server and self._has_lost_gossip(owner):
            return Exemption.NO_GOSSIP
        if self._has_node_check(owner):
            return Exemption.NODE_CHECK
        return None

    def _find_blocked(self, owner: Machine, port: int) -> set[Machine]:
        """Return the agents with which a link is cut, silent, or too slow for a probe."""
        links = self.fleet.back_end.links
        return {each for each in self.fleet.machines if links.find_round_trip(owner, each, port) > LAN.probe_timeout}

    def _has_lost_gossip(self, owner: Machine) -> bool:
        blocked = self._find_blocked(owner, SERF_PORT)
        return bool(blocked) and set(self.fleet.list_running()) <= {owner, *blocked}

    def _is_cut_off(self, owner: Machine) -> bool:
        """Return whether an agent has a broken link to a server, and the working servers that it reaches are not a quorum."""
        fleet = self.fleet
        blocked = self._find_blocked(owner, SERVER_PORT).intersection(fleet.servers)
        reached = set(fleet.servers).intersection(fleet.list_running()) - blocked - (fleet.corrupt - {owner})
        return bool(blocked) and 2 * len(reached) <= len(fleet.servers)

    def _has_node_check(self, owner: Machine) -> bool:
        return any(part.may_hide(owner) for part in self.fleet.parts)

    def _exempt(self, owner: Machine, exemption: Exemption) -> None:
        lookups = [lookup for lookup, owners in self._required.items() if owner in owners]
        if lookups:
            self.fleet.note(f"answers may omit the instance on {owner}: {exemption.name}")
        for machine, kind in lookups:
            serves_stale = machine.config.get("dns_config", {}).get("serve_stale_for", "0s") != "0s"
            if not (exemption is Exemption.NEW_CLUSTER and kind == _DNS and serves_stale and not machine.is_server):
                self._required[machine, kind].remove(owner)

    def on_fault(self) -> None:
        for owner in self.fleet.machines:
            if exemption := self._find_exemption(owner):
                self._exempt(owner, exemption)

    def after_step(self) -> None:
        self.on_fault()
        super().after_step()

    def before_restore(self) -> None:
        for owner in self.fleet.machines:
            self._exempt(owner, Exemption.RESTORE)

    def on_data_lost(self, machine: Machine) -> None:
        self._ports.pop(machine, None)
        if not any(server.data_dir.exists() for server in self.fleet.servers):
            for owner in self.fleet.machines:
                self._exempt(owner, Exemption.NEW_CLUSTER)

    # --- Lookups -----------------------------------------------------------------------------------------------------

    def find_pause_factor(self) -> float:
        return _HEALTHY_FACTOR if self.fleet.is_sound_for_long else 1

    async def act(self) -> None:
        machine = self.rng.choice(self.fleet.list_running() or self.fleet.machines)
        if any(self._required.values()) or self.fleet.is_sound_for_long:
            await (self._resolve(machine) if self.rng.random() < 0.5 else self._list_passing(machine, self.rng.choice(_MODES)))

    async def _resolve(self, machine: Machine) -> None:
        answer = await machine.resolve(f"{_SERVICE}.service.consul", "SRV", timeout=_LOOKUP_SECONDS)
        if answer is not None and answer.header.rcode in (RCODE.NOERROR, RCODE.NXDOMAIN):
            self._judge(machine, _DNS, {record.rdata.port for record in answer.rr})

    async def _list_passing(self, machine: Machine, mode: str) -> None:
        response = await machine.send("GET", f"/v1/health/service/{_SERVICE}?{mode}passing", timeout=_LOOKUP_SECONDS)
        if response.status == 200:
            self._judge_entries(machine, f"?{mode}passing", response.json())

    def _judge_entries(self, machine: Machine, kind: str, entries: list[dict[str, Any]]) -> None:
        self._judge(machine, kind, {entry["Service"]["Port"] for entry in entries})

    def _judge(self, machine: Machine, kind: str, ports: set[int]) -> None:
        fleet = self.fleet
        found = {owner for owner in fleet.machines if self._ports.get(owner) in ports}
        required = self._required[machine, kind]
        faults = [f"{fault.machine} {fault.kind}" for fault in fleet.faults]
        for owner in sorted(required - found, key=str):
            text = f"{kind} on {machine} at {fleet.now():.3f} omits the live instance on {owner}, with the faults {faults}"
            # The current step may be adding a check of the node.
            self.complain(text, partial(self._has_node_check, owner))
        self.count("live instance during a fault", len(required) * bool(faults))
        self.count("live instance beside a fault of its agent", any(fault.machine in required for fault in fleet.faults))
        if self._is_settled or fleet.is_sound_for_long:
            required.update(owner for owner in found if not self._find_exemption(owner))

    def check_history(self) -> None:
        """Require the instances that the settled fleet returns."""
        self._is_settled = True
        self.fleet.run(self._ask_everywhere())
        self._is_settled = False

    async def _ask_everywhere(self) -> None:
        for machine in self.fleet.machines:
            await asyncio.gather(self._resolve(machine), *(self._list_passing(machine, mode) for mode in _MODES))
            if last := self._watchers[machine].last:
                self._judge_entries(machine, "blocking query", last.json())
