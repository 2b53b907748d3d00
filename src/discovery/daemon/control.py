"""Operations on the whole agent that the HTTP API calls, such as joining a pool (`model.agent.AgentControl`)."""

from collections.abc import AsyncIterator, Mapping, Sequence

from discovery import __version__
from discovery.base.errors import DiscoveryError, InvalidRequest
from discovery.base.identifiers import fold
from discovery.base.release import COMPATIBLE_VERSION
from discovery.dns.server import DnsServer
from discovery.gossip.events import MemberStatus
from discovery.gossip.serf import UnknownMember
from discovery.model.agent import MemberInfo, UserEvent
from discovery.model.records import CONSUL_SERVICE, CRITICAL, SERF_CHECK_ID, Coordinate
from discovery.model.rpc import methods
from discovery.model.rpc.requests import EventFireRequest, NodeSpecificRequest

from . import info
from .debug_config import build_debug_config
from .features import AgentContext
from .gossip.pools import member_to_api
from .gossip.user_events import create_event, encode_event
from .request_budget import describe_rejections
from .settings import node_identity


class Control:
    """Implementation of `model.agent.AgentControl`."""

    def __init__(self, agent: AgentContext) -> None:
        self._agent = agent
        options = agent.options
        self.node_name = options.node_name
        self.node_id = agent.node_id
        self.datacenter = options.datacenter
        self.advertise_address = options.advertise_addr
        self.server = options.server
        self.dev = options.dev_mode

    # --- Configuration and state -------------------------------------------------------------------------------------

    def self_config(self) -> Mapping[str, object]:
        options = self._agent.options
        return {
            "Datacenter": self.datacenter,
            "PrimaryDatacenter": options.primary_datacenter,
            "NodeName": self.node_name,
            "NodeID": self.node_id,
            "Revision": __version__,
            "Server": self.server,
            "Version": COMPATIBLE_VERSION,
        }

    def debug_config(self) -> Mapping[str, object]:
        return build_debug_config(self._agent.options, self.node_id) | {"Loaded": self._agent.describe_loaded_config()}

    @property
    def dns(self) -> DnsServer:
        """DNS server, for features. `AgentControl` does not have it, because the HTTP API may not import its type."""
        return self._agent.dns

    def node_meta(self) -> Mapping[str, str]:
        return node_identity(self._agent.options, self.node_id).meta

    def coordinate(self) -> Coordinate:
        return self._agent.gossip.lan.coordinate()

    def stats(self) -> Mapping[str, Mapping[str, str]]:
        agent = self._agent
        gossip = self._agent.gossip
        sections: dict[str, Mapping[str, str]] = {
            "agent": info.agent_section(agent.local),
            "build": info.build_section(),
            **agent.mode.stats(),
            "runtime": info.runtime_section(),
            "serf_lan": gossip.lan.stats(),
        }
        if gossip.wan is not None:
            sections["serf_wan"] = gossip.wan.stats()
        if failures := agent.certificates.rpc.describe_failures():
            sections["tls_failures"] = failures
        if slots := agent.list_tokens_from_api():
            sections["acl_tokens"] = dict.fromkeys(slots, "set over the API")
        if problems := agent.dns.describe_problems():
            sections["dns"] = problems
        if rejections := describe_rejections(agent.mode.identities):
            sections["rejected_requests"] = rejections
        if dropped := agent.logs.count_dropped_lines():
            sections["logs"] = {"dropped_lines": str(dropped)}
        return sections | {name: section for name, read in agent.feature_stats.items() if (section := read())}

    async def set_token(self, slot: str, secret: str) -> None:
        await self._agent.set_token(slot, secret)

    async def wait_for_sync(self) -> None:
        await self._agent.syncer.wait_for_sync()

    async def wait_for_first_sync(self) -> None:
        await self._agent.syncer.wait_for_first_sync()

    async def reload(self) -> list[str]:
        await self._agent.reload()
        return self._agent.list_keys_awaiting_restart()

    # --- Membership --------------------------------------------------------------------------------------------------

    def members(self, *, wan: bool) -> Sequence[MemberInfo] | None:
        pool = self._agent.gossip.wan if wan else self._agent.gossip.lan
        return None if pool is None else [member_to_api(member) for member in pool.members()]

    def local_member(self) -> MemberInfo:
        return member_to_api(self._agent.gossip.lan.local_member())

    def has_living_agent(self, node: str) -> bool:
        member = self._agent.gossip.lan.member(node)
        return member is not None and member.status is MemberStatus.ALIVE

    async def join(self, address: str, *, wan: bool) -> None:
        """Join a pool. Raises `InvalidRequest` if this agent has no WAN pool, and `DiscoveryError` if no agent responds."""
        pool = self._agent.gossip.wan if wan else self._agent.gossip.lan
        if pool is None:
            raise InvalidRequest("Must be a server to join WAN cluster")
        await pool.join([address])

    async def leave(self) -> None:
        await self._agent.leave()

    async def force_leave(self, node: str, *, prune: bool, wan: bool, token: str) -> None:
        """Mark a member as left. Raises `InvalidRequest` for an unknown member, or if this agent has no WAN pool.

        A failed node of the catalog that `token` may read counts as a member, because agents forget such members in a restart.
        """
        pool = self._agent.gossip.wan if wan else self._agent.gossip.lan
        if pool is None:
            raise InvalidRequest("This agent is not in the WAN pool. Send the request to a server.")
        # Gossip lists an agent that has changed the letter case of its name twice. Then the given spelling selects one.
        names = [member.name for member in pool.members() if fold(member.name) == fold(node)]
        forgotten = [] if names or wan else await self._find_failed_node(node, token)
        try:
            for name in forgotten or (names if names and node not in names else [node]):
                pool.force_leave(name, prune, allow_unknown=bool(forgotten))
        except UnknownMember as error:
            raise InvalidRequest(f"agent: {error}") from None

    async def _find_failed_node(self, node: str, token: str) -> list[str]:
        """Return a list with the catalog's spelling of a failed node. It is empty for other nodes, and if no server answers."""
        request = NodeSpecificRequest(datacenter=self.datacenter, token=token, node=node, allow_stale=True)
        try:
            reply = await self._agent.mode.delegate.call(methods.HEALTH_NODE_CHECKS, request)
            services = await self._agent.mode.delegate.call(methods.CATALOG_NODE_SERVICE_LIST, request)
        except DiscoveryError:
            return []
        # The leader ignores the request for a server that is still in the Raft configuration.
        if any(service.id == CONSUL_SERVICE for service in services.node_services.services or ()):
            return []
        return [check.node for check in reply.health_checks if (check.check_id, check.status) == (SERF_CHECK_ID, CRITICAL)]

    # --- User events -------------------------------------------------------------------------------------------------

    async def fire_event(self, event: UserEvent, *, datacenter: str, token: str) -> UserEvent:
        created = create_event(event)
        request = EventFireRequest(datacenter=datacenter, token=token, name=created.name, payload=encode_event(created))
        await self._agent.mode.delegate.call(methods.INTERNAL_EVENT_FIRE, request)
        return created

    def events(self) -> Sequence[UserEvent]:
        return self._agent.events.events()

    async def wait_for_event(self) -> None:
        await self._agent.events.wait_for_event()

    # --- Logs --------------------------------------------------------------------------------------------------------

    def stream_logs(self, level: str, *, as_json: bool) -> AsyncIterator[str]:
        return self._agent.logs.lines(level, as_json=as_json)
