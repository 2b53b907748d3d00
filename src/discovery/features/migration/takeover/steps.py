"""Steps of a migration after the checks, and how they are undone."""

import contextlib
import signal
import sys
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from enum import StrEnum
from typing import Final, NamedTuple

from discovery.cli.client import RequestError
from discovery.cli.errors import CommandError
from discovery.features.migration.snapshot.conversion import Conversion
from discovery.model.agent import MemberInfo
from discovery.model.errors import RequestFailed
from discovery.model.identifiers import join_host_port
from discovery.model.server_members import ALIVE

from .agents import require_working_agents
from .consul import format_gossip_address
from .new_server import NewServer
from .plan import Plan
from .polling import is_closed
from .report import print_detail, print_step
from .takeover import ConsulCommands, Takeover

FAILURES: Final = (CommandError, RequestError, RequestFailed, OSError)
_JOINED_MEMBERS: Final = 32
"""Number of members that are joined directly. Gossip informs the others."""
_PREFIX: Final = "/v1/kv/_discovery-migration/"
_DECISION: Final = f"{_PREFIX}decision"
_CONFIRMATIONS: Final = f"{_PREFIX}confirmed/"


class Decision(StrEnum):
    """Decision of the coordinator, which the other runs of the command read from a key in the new cluster."""

    SWITCH = "switch"
    UNDO = "undo"


class DecisionChannel:
    """Keys of one run. `name` is that of its server, and `peers` are the Raft addresses of all new servers."""

    def __init__(self, server: NewServer, name: str, peers: Sequence[str]) -> None:
        self._server = server
        self._name = name
        self._peers = peers

    def require_all_servers(self) -> None:
        """Fail if the operator has cancelled one of the other runs."""
        if stopped := list(filter(is_closed, self._peers)):
            raise CommandError(f"the new server at {stopped[0]} has stopped")

    def publish(self, decision: Decision) -> None:
        self._server.client.put(_DECISION, decision.encode())
        # This server may be a follower, and `confirm` reads its own state.
        self._server.wait_until(self._read, "the decision to be replicated")

    def receive(self) -> Decision:
        # With ACLs, requests are refused until the coordinator has copied the tokens.
        self._server.wait_until(self._read, "the coordinator", needs_operator=True)
        return Decision(self._read())

    def _read(self) -> str:
        return self._server.client.get(_DECISION, {"raw": True, "stale": True}).body.decode()

    def confirm(self) -> None:
        """Return when all runs know the decision. Only then may a server stop, because the keys need a quorum."""
        # The other runs may see the confirmation and stop their servers before this request has its response.
        threading.Thread(target=self._write_confirmation, daemon=True).start()
        self._server.wait_until(self._is_confirmed, "the command on the other new servers")

    def _write_confirmation(self) -> None:
        # If the write is lost, `confirm` reports a timeout.
        with contextlib.suppress(RequestError):
            self._server.client.put(_CONFIRMATIONS + self._name, b"")

    def _is_confirmed(self) -> bool:
        if any(map(is_closed, self._peers)):
            return True
        keys = self._server.client.get(_PREFIX, {"keys": True, "stale": True}, accept=(200, 404))
        return keys.status == 404 or len(keys.json()) > len(self._peers)

    def clear(self) -> None:
        """Delete the keys. Call this after `confirm`."""
        self._server.wait_until(lambda: self._server.client.delete(_PREFIX, params={"recurse": True}), "a leader")


class Choices(NamedTuple):
    """Flags of the operator."""

    commands: ConsulCommands
    temporary_port: int
    is_confirmed: bool
    accepts_broken_agents: bool


class Migration:
    """One run of the command."""

    def __init__(self, plan: Plan, server: NewServer, conversion: Conversion, choices: Choices) -> None:
        self._plan = plan
        self._server = server
        self._choices = choices
        self._takeover = Takeover(plan, server, choices.commands, conversion)
        self._is_coordinator = False

    def run(self) -> None:
        """Run the steps 2 to 5. Raises `CommandError`."""
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, signal.default_int_handler)
        try:
            self._prepare()
        except (*FAILURES, KeyboardInterrupt) as error:
            _ignore_interrupts()
            self._undo()
            raise CommandError(f"{str(error) or 'interrupted'}\nThe migration is undone. Consul's data is unchanged.") from None
        _ignore_interrupts()
        try:
            self._switch()
        except FAILURES as error:
            raise CommandError(
                f"{error}\nConsul is stopped, and the new servers have all its data: do not start it again. "
                f'Read {self._server.log_file}, restart the new servers with "agent", and use "join" with a client agent.'
            ) from None

    def _prepare(self) -> None:
        self._start_cluster()
        if self._is_coordinator:
            self._coordinate()
        elif self._channel.receive() is Decision.UNDO:
            self._channel.confirm()
            raise CommandError("the coordinator has cancelled the migration")

    def _start_cluster(self) -> None:
        plan, server = self._plan, self._server
        print_step(2, "Start the new servers beside Consul")
        server.start(self._choices.temporary_port)
        print_detail(f"{plan.options.node_name} logs to {server.log_file}. Press Ctrl-C to undo the migration.")
        if plan.size > 1:
            print_detail(f"Waiting for {plan.size} servers. NOW RUN this command for each of the others, on its machine.")
        server.wait_until(lambda: server.has_leader() and server.list_peers(), "the other servers", needs_operator=True)
        peers = server.list_peers()
        self._channel = DecisionChannel(server, plan.options.node_name, peers)
        # Consul's HTTP API often listens only on the loopback address, so the run beside its leader coordinates if there is one.
        coordinator = plan.consul.find_leader().address if plan.replaced else peers[0]
        self._is_coordinator = coordinator == join_host_port(plan.options.advertise_addr, plan.options.ports.server)
        if not self._is_coordinator:
            print_detail(
                f"The command for {coordinator} coordinates the steps 3 and 4. Continue there, and leave this one running."
            )

    def _coordinate(self) -> None:
        print_step(3, "Copy the data while Consul continues to work")
        self._takeover.copy_first()
        print_detail(f"Done. The final copy will take about {self._takeover.rehearse():.1f} s, in which clients cannot write.")
        if not self._choices.is_confirmed:
            print_detail('Type "yes" to replace Consul now. Anything else undoes the migration.')
            if sys.stdin.readline().strip() != "yes":
                raise CommandError("not confirmed")
        if not self._choices.accepts_broken_agents:
            # Agents may have joined since the first step.
            require_working_agents(self._plan, self._takeover.conversion)
        self._read_members()
        self._channel.require_all_servers()
        print_step(4, "Stop Consul's followers and copy the last changes")
        self._takeover.stop_writes()
        self._channel.require_all_servers()
        print_step(5, "Stop Consul's leader and switch the clients")
        self._takeover.stop_leader()

    def _read_members(self) -> None:
        consul = self._plan.consul
        leader = consul.connect_to(consul.find_leader())
        datacenter = self._plan.options.datacenter
        self._clients = [each for each in leader.list_members() if each.status == ALIVE and each.tags.get("role") != "consul"]
        self._remote_servers = [
            each for each in leader.list_members(wan=True) if each.status == ALIVE and each.tags.get("dc") != datacenter
        ]

    def _undo(self) -> None:
        try:
            if self._is_coordinator:
                self._takeover.undo()
                self._channel.publish(Decision.UNDO)
                self._channel.confirm()
        except FAILURES as error:
            print_detail(f"The command for the other new servers was not notified ({error}). Press Ctrl-C there.")
        finally:
            self._server.remove()

    def _switch(self) -> None:
        if self._plan.replaced:
            self._switch_ports()
        elif self._is_coordinator:
            self._join_members()
            self._remove_consul_servers()
            self._channel.publish(Decision.SWITCH)
            self._channel.confirm()
        else:
            self._channel.confirm()
        if self._is_coordinator:
            self._channel.clear()

    def _switch_ports(self) -> None:
        if self._is_coordinator:
            self._channel.publish(Decision.SWITCH)
        self._server.adopt_registrations()
        self._channel.confirm()
        self._server.move_to_configured_ports()
        self._server.wait_until(self._server.is_serving, "a leader")
        if self._is_coordinator:
            self._join_members()

    def _join_members(self) -> None:
        if self._clients and not self._join(self._clients, wan=False):
            print_detail('WARNING: no client agent was reached. NOW CORRECT the error, and use "join" with one of them.')
        if self._remote_servers and not self._join(self._remote_servers, wan=True):
            print_detail('WARNING: no other datacenter was reached. NOW CORRECT the error, and use "join -wan".')

    def _join(self, members: Sequence[MemberInfo], *, wan: bool) -> bool:
        """Return whether any of the members was joined."""

        def join(member: MemberInfo) -> bool:
            try:
                self._server.client.put(f"/v1/agent/join/{format_gossip_address(member)}", params={"wan": "1" if wan else None})
            except RequestError as error:
                print_detail(f"{member.name} was not joined: {error}")
                return False
            return True

        with ThreadPoolExecutor(_JOINED_MEMBERS) as threads:
            return any(list(threads.map(join, members[:_JOINED_MEMBERS])))

    def _remove_consul_servers(self) -> None:
        """Declare that the old servers have left. Otherwise all agents would try to reach them for days."""
        client = self._server.client
        members = {member["Name"] for member in client.get("/v1/agent/members").json()}
        for name in members & {server.node for server in self._plan.servers}:
            client.put(f"/v1/agent/force-leave/{name}")


def _ignore_interrupts() -> None:
    for number in (signal.SIGINT, signal.SIGTERM):
        # With SIG_IGN, the servers that are started from here on would ignore these signals too.
        signal.signal(number, lambda _number, _frame: None)
