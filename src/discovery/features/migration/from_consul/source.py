"""Consul's part of each step of a migration."""

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from discovery.api_client.client import RequestError
from discovery.api_client.members import read_members
from discovery.base.identifiers import join_host_port
from discovery.cli.errors import CommandError
from discovery.features.migration.takeover.decision import Decision, DecisionChannel
from discovery.features.migration.takeover.report import print_detail, print_step
from discovery.model.agent import MemberInfo
from discovery.model.server_members import ALIVE

from .agents import require_working_agents
from .client import format_gossip_address
from .client_agents import ClientWatch
from .new_server import ConsulReplacement
from .plan import Plan
from .takeover import Takeover

_JOINED_MEMBERS: Final = 32
"""Number of members that are joined directly. Gossip informs the others."""


class ConsulSource:
    """Implementation of `steps.Source`."""

    program = "Consul"
    repair_advice = 'correct the cause, restart the new servers with "agent", and use "join" with a client agent'

    def __init__(self, plan: Plan, server: ConsulReplacement, takeover: Takeover, *, accepts_broken_agents: bool) -> None:
        self.size = plan.size
        self._plan = plan
        self._server = server
        self._takeover = takeover
        self._accepts_broken_agents = accepts_broken_agents

    def start_server(self) -> None:
        self._server.start()

    def admit_servers(self) -> None:
        """Do nothing, because all servers have founded the cluster."""

    def find_coordinator(self, peers: Sequence[str]) -> tuple[str, bool]:
        plan = self._plan
        # Consul's HTTP API often listens only on the loopback address, so the run on its leader's machine coordinates if there is
        # one.
        coordinator = plan.consul.find_leader().address if plan.replaced else peers[0]
        return coordinator, coordinator == join_host_port(plan.options.advertise_addr, plan.options.ports.server)

    def copy(self) -> float:
        self._takeover.copy_first()
        return self._takeover.rehearse()

    def stop(self, channel: DecisionChannel) -> None:
        if not self._accepts_broken_agents:
            # Agents may have joined since the first step.
            require_working_agents(self._plan, self._takeover.conversion)
        self._read_members()
        channel.require_all_servers()
        print_step(4, "Stop Consul's followers and copy the last changes")
        self._takeover.stop_writes()
        channel.require_all_servers()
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

    def follow(self, channel: DecisionChannel) -> Decision:
        return channel.receive()

    def undo(self, *, is_coordinator: bool) -> None:
        if is_coordinator:
            self._takeover.undo()

    def switch(self, channel: DecisionChannel, *, is_coordinator: bool) -> None:
        if self._plan.replaced:
            self._switch_ports(channel, is_coordinator=is_coordinator)
        else:
            if is_coordinator:
                self._join_members()
                self._remove_consul_servers()
                channel.publish(Decision.SWITCH)
            channel.confirm()
        watch = ClientWatch(self._server, self._plan.options.ports.server, self.size)
        if problems := watch.coordinate(self._clients) if is_coordinator else watch.follow():
            if is_coordinator:
                channel.clear()
            raise CommandError(f"{problems}\n{self._server.name} continues to run as process {self._server.pid}.")

    def _switch_ports(self, channel: DecisionChannel, *, is_coordinator: bool) -> None:
        if is_coordinator:
            channel.publish(Decision.SWITCH)
        self._server.adopt_registrations()
        channel.confirm()
        self._server.move_to_configured_ports()
        self._server.wait_until(self._server.is_serving, "a leader")
        if is_coordinator:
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
        members = {member.name for member in read_members(client)}
        for name in members & {server.node for server in self._plan.servers}:
            client.put(f"/v1/agent/force-leave/{name}")
