"""Servers and client agents with TLS and ACLs in virtual time, their current faults, and requests to them."""

import asyncio
import contextlib
import json
import math
import random
import signal
import socket
import uuid
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, cast

from dnslib import EDNS0, DNSRecord

from discovery.gossip.timing import LAN
from tests.framework.agents import DNS_PORT, Agent
from tests.framework.certificates import Ca
from tests.framework.faults.unapplied_entries import remove_planted_tracebacks
from tests.framework.virtual.agents import VirtualBackEnd
from tests.framework.virtual.event_loop import VirtualTimeLoop

from .connections import NO_RESPONSE as NO_RESPONSE
from .connections import REFUSED as REFUSED
from .connections import Connections, Style
from .connections import Response as Response

ROOT_TOKEN: Final = "00000000-0000-4000-8000-000000000001"
_READ_TOKEN: Final = "00000000-0000-4000-8000-000000000002"
_AGENT_TOKEN: Final = "00000000-0000-4000-8000-000000000003"
_POLICIES: Final = {
    "read": 'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }',
    "agent": 'node_prefix "" { policy = "write" } service_prefix "" { policy = "read" }',
    "register": 'node_prefix "" { policy = "write" } service_prefix "" { policy = "write" }',
}
_UDP_BYTES: Final = 32768
REQUEST_SECONDS: Final = 10.0
_PROMOTION_SECONDS: Final = 5.0
"""Time in which a new server is certainly not promoted."""
ANSWER_SECONDS: Final = 1.0
"""Time in which the result of a check reaches all lookups: Raft's heartbeat timeout, because no step waits for a timer."""
ATTEMPT_SECONDS: Final = 10.0
"""Time for one sync: a random delay of up to 3 s after a server has joined, and `rpc_hold_timeout` of 7 s."""
CONNECTED_SECONDS: Final = 30.0 + ATTEMPT_SECONDS
"""Time after the end of a fault at which it excuses nothing any more. 30 s is the longest pause before an agent retries."""
_ELECTION_SECONDS: Final = 2.0
"""Longest timeout of an election with `raft_multiplier = 1`."""


class Machine(Agent):
    """Agent with a configuration file, which each start and `write_config` fill from `config`."""

    def __init__(self, directory: Path, name: str, style: Style) -> None:
        self._file = directory / f"{name}.json"
        super().__init__(directory, name, f"-config-file={self._file}")
        self.config: dict[str, Any] = {}
        self.connections = Connections(self.address, style)
        self._searched_bytes = 0

    def __repr__(self) -> str:
        return self.name

    @property
    def is_server(self) -> bool:
        return bool(self.config["server"])

    @property
    def datacenter(self) -> str:
        return str(self.config["datacenter"])

    def write_config(self) -> None:
        self._file.write_text(json.dumps(self.config))

    def check_new_log_lines(self) -> None:
        """Fail if the agent has logged an internal error since the last call."""
        if not self.log_file.exists():
            return
        with self.log_file.open("rb") as file:
            file.seek(self._searched_bytes)
            text, self._searched_bytes = file.read().decode(errors="replace"), file.tell()
        before, found, after = remove_planted_tracebacks(text).partition("Traceback")
        assert not found, f"{self} has logged an internal error: {before[-300:]}{found}{after[:3000]}"
        # The leader also compares by itself, and a later snapshot or restore can end a difference.
        _, found, after = text.partition("state of a server differs")
        assert not found, f"{self} has logged: {found}{after[:300]}"

    async def send(
        self, method: str, path: str, body: object = None, *, token: str = ROOT_TOKEN, timeout: float = REQUEST_SECONDS
    ) -> Response:
        """Send an HTTP request. The status may be `REFUSED` or `NO_RESPONSE`."""
        data = body if isinstance(body, bytes) else b"" if body is None else json.dumps(body).encode()
        return await self.connections.send(method, path, data, token, timeout)

    async def resolve(self, name: str, kind: str, *, timeout: float = REQUEST_SECONDS) -> DNSRecord | None:
        """Ask DNS over UDP, with a buffer for all instances. Return None without a response."""
        question, loop = DNSRecord.question(name, kind), asyncio.get_running_loop()
        question.header.id = 1
        question.add_ar(EDNS0(udp_len=_UDP_BYTES))
        try:
            with socket.socket(type=socket.SOCK_DGRAM) as connection:
                connection.setblocking(False)
                connection.connect((self.address, DNS_PORT))
                connection.send(question.pack())
                async with asyncio.timeout(timeout):
                    return DNSRecord.parse(await loop.sock_recv(connection, _UDP_BYTES))
        except OSError:
            return None


@dataclass(eq=False)
class Fault:
    """Fault that lasts until `end` is called. It is the fault of `machine`, and may also keep `peers` from working."""

    kind: str
    machine: Machine
    end: Callable[[], object]
    peers: list[Machine] = field(default_factory=list)
    is_total: bool = False
    """Whether no other agent hears anything from the machine."""


class Part:
    """Steps and checks for one subject, with their model. `history.py` lists the parts. A check raises `AssertionError`."""

    situations: tuple[str, ...] = ()
    """Situations in which this part has something to check, such as "read beside a change of leader".

    A check that never meets its situation passes without proving anything. So `count` records them, and `test_ci_seeds.py` fails
    if the seeds of CI together miss one.
    """

    def __init__(self, fleet: Fleet) -> None:
        self.fleet = fleet

    def count(self, situation: str, number: int = 1) -> None:
        """Record that a check has met one of `situations`."""
        assert situation in self.situations, f"add {situation!r} to {type(self).__name__}.situations"
        self.fleet.checked[situation] += number

    def configure(self, machine: Machine) -> None:
        """Add to `config` of a new machine."""

    def prepare(self) -> None:
        """Create what the steps need in the new, healthy cluster."""

    def close(self) -> None:
        """Release what `prepare` or the steps have opened."""

    def before_start(self, machine: Machine) -> None:
        """Remove what would keep an agent from starting."""

    def on_start(self, machine: Machine) -> None:
        """Note that an agent has started."""

    def on_data_lost(self, machine: Machine) -> None:
        """Note that a stopped agent has lost its whole data directory."""

    def on_fault(self) -> None:
        """Note that a fault has begun."""

    def after_step(self) -> None:
        """Note the state after a step, before time passes."""

    def may_hide(self, machine: Machine) -> bool:
        """Return whether this part has given a node a check, which may keep all its instances out of lookups."""
        return False

    def describe_state(self, machine: Machine) -> object:
        """Return what a backup would contain now. A backup is used only if this is equal before and after it."""

    def before_restore(self) -> None:
        """Note that a backup is about to be restored."""

    def on_restore(self, state: Any, called: int, is_certain: bool) -> None:
        """Reset the model to a result of `describe_state`. `called` is the `tick` before the request."""

    def on_majority_lost(self) -> None:
        """Note that all servers are stopped, and that one will continue alone with all acknowledged writes."""

    def recover(self) -> None:
        """Do what the documentation asks of operators after the faults have ended."""

    def rest(self) -> None:
        """Stop the work in the background until the next `after_step`. The cluster is healthy, and the checks come next."""

    def check_available(self, machine: Machine) -> None:
        """Check that a sound agent works although one server may be bad. It is repeated until it passes, for a limited time."""

    def check_converged(self) -> None:
        """Check the state after all faults have ended. It is repeated until it passes, or nothing changes any more."""

    def check_history(self) -> None:
        """Check all that was recorded since the last call. All parts have just passed `check_converged`."""


class _Users:
    """Event loop of the requests and watchers. It takes turns with the agents, and no fault applies to it."""

    is_paused = False
    returncode = None

    def __init__(self, back_end: VirtualBackEnd) -> None:
        self._back_end = back_end
        self.loop = VirtualTimeLoop(0, back_end.now())
        back_end.processes.append(cast(Any, self))

    def take_turn(self) -> None:
        self.loop.take_turn(self._back_end.now())

    def kill(self) -> None:
        self._back_end.processes.remove(cast(Any, self))
        with contextlib.closing(self.loop):
            tasks = asyncio.all_tasks(self.loop)
            for task in tasks:
                task.cancel()
            self.loop.run(asyncio.wait(tasks) if tasks else asyncio.sleep(0))


class Fleet:
    """All agents of one history. The token of client agents may write nodes, but not services, as the documentation advises."""

    policies = _POLICIES
    tokens: Mapping[str, str] = {_READ_TOKEN: "read", _AGENT_TOKEN: "agent"}
    """Names of policies by the secrets of the tokens that the configuration has."""

    def __init__(self, directory: Path, back_end: VirtualBackEnd, rng: random.Random) -> None:
        self.back_end, self._directory, self._rng = back_end, directory, rng
        self.sizes = {"dc1": rng.choice([3, 3, 3, 4, 5])}
        """Number of servers in each datacenter."""
        self.has_min_quorum = rng.random() < 0.8
        self.snapshot_threshold = rng.choice([16, 16, 16, 16384])
        self._ca = Ca(directory)
        self._users = _Users(back_end)
        self._tasks: list[asyncio.Task[Any]] = []
        self._ticks = 0
        self.parts: list[Part] = []
        self.machines: list[Machine] = []
        self.retired: list[Machine] = []
        self.style = Style.REUSING
        self.has_range = False
        self.prefixes = ["main/"]
        """Prefixes of the keys in use, one for each Raft group."""
        self.faults: list[Fault] = []
        self.replaced_at: dict[Machine, float] = {}
        """Start times of the new servers whose predecessors may still vote."""
        self.corrupt: set[Machine] = set()
        """Servers that may lack their data or their vote, until the cluster is healthy again."""
        self.have_lost_power: set[Machine] = set()
        """Servers whose count of writes may be too low, so that they may not notice damage to their last writes."""
        self.has_had_outage = True
        """Whether there was a fault since the cluster was last healthy. It may have left traces, but see `is_disturbed`."""
        self.excused_until = math.inf
        """Time until which the faults so far excuse late lookups, and failed requests unless the cluster was healthy since."""
        self.first_death: Fault | None = None
        """Death of a machine in a sound fleet, if nothing has gone wrong since."""
        self.has_hostile_members = False
        self.patient_until = 0.0
        """Time until which the documentation allows that results are outdated, also without a fault."""
        self.changed_at = 0.0
        """Time at which a watcher last saw a change."""
        self.trace: list[str] = []
        self.checked: Counter[str] = Counter()

    def find_part[P: Part](self, kind: type[P]) -> P:
        return next(part for part in self.parts if isinstance(part, kind))

    def note(self, text: str) -> None:
        """Add a line to the report of a failure, with the time that the logs of the agents show."""
        minutes, seconds = divmod(self.now(), 60)
        self.trace.append(f"{minutes // 60:02.0f}:{minutes % 60:02.0f}:{seconds:06.3f} {text}")

    # --- Machines ----------------------------------------------------------------------------------------------------

    @property
    def servers(self) -> list[Machine]:
        return [machine for machine in self.machines if machine.is_server]

    @property
    def clients(self) -> list[Machine]:
        return [machine for machine in self.machines if not machine.is_server]

    def list_machines(self, datacenter: str) -> list[Machine]:
        return [machine for machine in self.machines if machine.datacenter == datacenter]

    def list_servers(self, datacenter: str) -> list[Machine]:
        return [machine for machine in self.servers if machine.datacenter == datacenter]

    def create_id(self) -> str:
        return str(uuid.UUID(int=self._rng.getrandbits(128), version=4))

    def add_machine(self, *, is_server: bool, datacenter: str = "dc1") -> Machine:
        machine = Machine(self._directory, f"{'s' if is_server else 'c'}{len(self.machines) + len(self.retired) + 1}", self.style)
        machine.config = {
            "datacenter": datacenter,
            "node_id": self.create_id(),
            "encrypt": "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=",
            "ports": {"serf_wan": -1},
            "performance": {"raft_multiplier": 1},
            "retry_interval": "2s",
            "leave_on_terminate": False,
        }
        self.set_role(machine, is_server=is_server)
        self.machines.append(machine)
        for part in self.parts:
            part.configure(machine)
        return machine

    def set_role(self, machine: Machine, *, is_server: bool) -> None:
        role, size = "server" if is_server else "client", self.sizes[machine.datacenter]
        certificate, key = self._ca.issue(machine.name, f"{role}.{machine.datacenter}.consul")
        tls: dict[str, object] = {"ca_file": self._ca.file, "cert_file": certificate, "key_file": key}
        tls |= dict.fromkeys(("verify_incoming", "verify_outgoing", "verify_server_hostname"), True)
        tokens = {"initial_management": ROOT_TOKEN, "agent": ROOT_TOKEN} if is_server else {"agent": _AGENT_TOKEN}
        acl = {"enabled": True, "default_policy": "deny", "tokens": tokens | {"default": _READ_TOKEN}}
        of_servers = {
            "bootstrap_expect": size,
            "autopilot": {"min_quorum": size if self.has_min_quorum else 0},
            "raft_snapshot_threshold": self.snapshot_threshold,
            "raft_trailing_logs": self.snapshot_threshold // 2,
            "raft_snapshot_interval": "5s",
        }
        machine.config = {key: value for key, value in machine.config.items() if key not in of_servers}
        machine.config |= {"server": is_server, "tls": {"internal_rpc": tls}, "acl": acl} | (of_servers if is_server else {})

    def start(self, machine: Machine) -> None:
        machine.config["retry_join"] = [server.address for server in self.list_servers(machine.datacenter)]
        machine.write_config()
        for part in self.parts:
            part.before_start(machine)
        machine.start()
        self.excuse()
        for part in self.parts:
            part.on_start(machine)

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Start the agents and create their tokens. Kill all agents at the end."""
        try:
            for datacenter, size in self.sizes.items():
                for is_server in [True] * size + [False] * (self._rng.choice([1, 2]) if len(self.sizes) == 1 else 1):
                    self.add_machine(is_server=is_server, datacenter=datacenter)
            for server in self.servers:
                self.start(server)
            first = self.servers[0]
            self.retry(lambda: self.call(first, "GET", "/v1/acl/token/self"), 60)
            self.create_tokens(first)
            for client in self.clients:
                self.start(client)
            yield
        finally:
            for part in self.parts:
                part.close()
            for machine in (*self.machines, *self.retired):
                machine.connections.close()
            self._users.kill()
            for task in [task for task in self._tasks if task.done() and not task.cancelled()]:
                # asyncio would report a second failure later, in the log of an agent of the next history.
                task.exception()
            for machine in self.machines:
                machine.kill()

    @contextlib.contextmanager
    def searching_logs(self) -> Iterator[None]:
        """Search the new lines of all logs at the end. That includes a failure, because an internal error is its likely cause."""
        try:
            yield
        finally:
            for machine in (*self.machines, *self.retired):
                machine.check_new_log_lines()

    def create_tokens(self, server: Machine) -> None:
        """Create those of `policies` and `tokens` that are missing."""
        for name, rules in self.policies.items():
            if self.request(server, "GET", f"/v1/acl/policy/name/{name}").status != 200:
                self.call(server, "PUT", "/v1/acl/policy", {"Name": name, "Rules": rules})
        for secret, policy in self.tokens.items():
            if self.request(server, "GET", "/v1/acl/token/self", token=secret).status != 200:
                self.call(server, "PUT", "/v1/acl/token", {"SecretID": secret, "Policies": [{"Name": policy}]})

    # --- Faults ------------------------------------------------------------------------------------------------------

    def excuse(self, seconds: float = CONNECTED_SECONDS) -> None:
        """Note that something has gone wrong just now, which excuses failures for `seconds`."""
        self.has_had_outage, self.first_death = True, None
        self.excused_until = max(self.excused_until, self.now() + seconds)

    @property
    def is_disturbed(self) -> bool:
        """Whether a present or recent fault excuses a failed request."""
        return self.has_had_outage and (bool(self.faults) or self.now() < self.excused_until)

    @property
    def is_sound_for_long(self) -> bool:
        return not self.faults and bool(self.list_connected())

    def has_only_dead_minority(self) -> bool:
        """Return whether the present faults leave a leader, and affect only machines that send no messages."""
        return not self.faults or (all(fault.is_total for fault in self.faults) and self.has_one_bad_server_at_most())

    def list_connected(self) -> list[Machine]:
        """Return the agents that have been connected with each other and a leader for so long that deadlines apply."""
        if self.now() < self.excused_until or self.has_hostile_members or not self.has_only_dead_minority():
            return []
        return [machine for machine in self.machines if all(fault.machine is not machine for fault in self.faults)]

    def find_death_seconds(self) -> float:
        """Return the time in which lookups drop the instances of a machine that dies in a sound fleet.

        Each agent probes all others in a new random order in each round, so all have probed it within two rounds. Their
        suspicions confirm each other, which gives the shortest timeout. The machine may also have been the leader.
        """
        probes = 2 * (len(self.machines) - 1) + LAN.suspicion_mult
        return probes * LAN.probe_interval + _ELECTION_SECONDS + ANSWER_SECONDS

    def add_fault(self, fault: Fault) -> None:
        if fault.is_total and self.is_sound_for_long:
            self.excuse(self.find_death_seconds())
            self.first_death = fault
        else:
            self.excuse()
        self.faults.append(fault)
        if fault.machine.is_server and not self.has_min_quorum:
            # Autopilot may remove it, and then the others have no spare vote.
            self.corrupt.add(fault.machine)
        self.note(f"{fault.machine}: {fault.kind} {fault.peers or ''}")
        for part in self.parts:
            part.on_fault()

    def end_fault(self, fault: Fault) -> None:
        if fault not in self.faults:
            # The start of an agent also ends the fault of its full disk.
            return
        self.note(f"{fault.machine}: no longer {fault.kind}")
        self.faults.remove(fault)
        self.excuse()
        fault.end()

    def on_healthy(self) -> None:
        """Forget the faults that have ended."""
        self.corrupt.clear()
        self.have_lost_power.clear()
        self.replaced_at.clear()
        # Right answers do not prove that no agent still pauses before a retry, for example of a subscription.
        self.has_had_outage, self.excused_until = False, min(self.excused_until, self.now() + CONNECTED_SECONDS)

    def has_fault(self, machine: Machine, *kinds: str) -> bool:
        return any(fault.machine is machine and fault.kind in kinds for fault in self.faults)

    def stop(self, machine: Machine, number: signal.Signals = signal.SIGKILL) -> Fault:
        """End an agent unless it is stopped. Return the fault whose end starts it again."""
        for fault in [fault for fault in self.faults if fault.machine is machine]:
            if fault.kind == "stopped":
                return fault
            if fault.kind == "paused":
                self.end_fault(fault)
        self.add_fault(fault := Fault("stopped", machine, lambda: self.start(machine), is_total=True))
        machine.signal(number)
        machine.wait(120)
        if number != signal.SIGKILL:
            # It has kept answering probes for a while.
            self.excuse()
        return fault

    def try_corrupting(self, machine: Machine) -> bool:
        """Count a server as corrupt and return True, unless the corrupt ones would no longer be a minority."""
        if machine.is_server:
            corrupt = {each for each in self.corrupt if each.datacenter == machine.datacenter} | {machine}
            if self._may_vote_twice(machine) or 2 * len(corrupt) >= self.sizes[machine.datacenter]:
                return False
            self.corrupt.add(machine)
        return True

    def _may_vote_twice(self, server: Machine) -> bool:
        """Return whether a new server may have been promoted while its dead predecessor is still a voter."""
        return self.now() > self.replaced_at.get(server, math.inf) + _PROMOTION_SECONDS

    def list_running(self) -> list[Machine]:
        return [machine for machine in self.machines if not self.has_fault(machine, "stopped", "paused")]

    def list_sound(self) -> list[Machine]:
        """Return the agents that no present fault concerns."""
        bad = {machine for fault in self.faults for machine in (fault.machine, *fault.peers)} | self.corrupt
        return [machine for machine in self.machines if machine not in bad]

    def has_one_bad_server_at_most(self) -> bool:
        faulty = {fault.machine for fault in self.faults if fault.machine.is_server}
        return len(faulty | self.corrupt) <= 1 and not any(map(self._may_vote_twice, faulty))

    def pick(self, rng: random.Random) -> Machine:
        """Return the agent for a request: mostly a sound one."""
        return rng.choice((self.list_sound() if rng.random() < 0.75 else self.list_running()) or self.machines)

    def find_leader(self) -> Machine:
        """Return the server that most of the running ones name as their leader. Without a leader, return the first server."""
        asked = [server for server in self.list_running() if server.is_server]
        named = b"".join(self.request(server, "GET", "/v1/status/leader", timeout=0.1).body for server in asked)
        return max(self.servers, key=lambda server: named.count(f'"{server.address}:'.encode()))

    def pick_victim(self, rng: random.Random, *, only_servers: bool = False) -> Machine:
        """Return the agent for a fault: mostly a server, and often the leader."""
        chance, machine = rng.random(), rng.choice(self.servers)
        if chance < 0.3:
            return self.find_leader()
        return machine if only_servers or chance < 0.8 else rng.choice(self.clients)

    # --- Time and requests -------------------------------------------------------------------------------------------

    def now(self) -> float:
        return self.back_end.now()

    def tick(self) -> int:
        """Return a number that is higher than all earlier ones, to order the starts and ends of operations."""
        self._ticks += 1
        return self._ticks

    def sleep(self, seconds: float) -> None:
        """Let time pass. Raises the exception of any background task, and fails if an agent has ended by itself."""
        self.back_end.sleep(seconds)
        for task in [task for task in self._tasks if task.done()]:
            self._tasks.remove(task)
            if not task.cancelled():
                task.result()
        for machine in self.machines:
            assert machine.process is None or machine.process.poll() is None, f"{machine} has ended: {machine.log()[-1000:]}"

    def spawn[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a coroutine beside the next steps. Its exception fails the history."""
        self._tasks.append(task := self._users.loop.create_task(work))
        self._users.loop.due = self.now()
        return task

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        task = self.spawn(work)
        self.back_end.run_until(task.done, None)
        self._tasks.remove(task)
        return task.result()

    def request(self, machine: Machine, method: str, path: str, body: object = None, **options: Any) -> Response:
        return self.run(machine.send(method, path, body, **options))

    def call(self, machine: Machine, method: str, path: str, body: object = None, **options: Any) -> Any:
        """Send a request that must succeed, and return the decoded response."""
        response = self.request(machine, method, path, body, **options)
        assert response.status == 200, f"{method} {path} on {machine}: {response}"
        return response.json()

    def retry(self, check: Callable[[], object], seconds: float) -> None:
        """Repeat a check each second until it passes. After `seconds`, raise its `AssertionError`."""
        deadline = self.now() + seconds
        while True:
            is_last = self.now() >= deadline
            try:
                check()
                return
            except AssertionError:
                if is_last:
                    raise
            self.sleep(1)
