"""Control of the whole agent by its HTTP API (`model.agent.AgentControl`)."""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence

import msgspec

from discovery.config.options import Options
from discovery.local.services import LocalState
from discovery.membership.pool import UnknownMember
from discovery.model import methods
from discovery.model.agent import MemberInfo, UserEvent
from discovery.model.errors import InvalidRequest
from discovery.model.identifiers import fold, join_host_port
from discovery.model.records import Coordinate
from discovery.model.requests import EventFireRequest
from discovery.telemetry import Logs

from . import info
from .events import UserEvents, create_event, encode_event
from .gossip import GossipPools
from .mode import AgentMode
from .pools import member_to_api
from .settings import node_identity


class AgentParts(msgspec.Struct):
    """Parts of the running agent that its control uses. A reload replaces `options`."""

    options: Options
    node_id: str
    logs: Logs
    gossip: GossipPools
    mode: AgentMode
    local: LocalState
    events: UserEvents
    set_token: Callable[[str, str], None]
    leave: Callable[[], Awaitable[None]]
    wait_for_sync: Callable[[], Awaitable[None]]
    reload: Callable[[], Awaitable[None]]


class Control:
    """Implementation of `model.agent.AgentControl`."""

    def __init__(self, parts: AgentParts) -> None:
        self._parts = parts
        options = parts.options
        self.node_name = options.node_name
        self.node_id = parts.node_id
        self.datacenter = options.datacenter
        self.advertise_address = options.advertise_addr
        self.server = options.server
        self.dev = options.dev_mode

    # --- Configuration and state -------------------------------------------------------------------------------------

    def self_config(self) -> Mapping[str, object]:
        options = self._parts.options
        return {
            "Datacenter": self.datacenter,
            **({"PrimaryDatacenter": options.primary_datacenter} if options.http_config.has_newer_api else {}),
            "NodeName": self.node_name,
            "NodeID": self.node_id,
            "Revision": "",
            "Server": self.server,
            "Version": info.COMPATIBLE_VERSION,
        }

    def debug_config(self) -> Mapping[str, object]:
        pools = {"SerfAdvertiseAddrLAN": self._parts.gossip.lan, "SerfAdvertiseAddrWAN": self._parts.gossip.wan}
        members = {name: member_to_api(pool.local_member()) for name, pool in pools.items() if pool is not None}
        addresses = {name: f"tcp://{join_host_port(member.addr, member.port)}" for name, member in members.items()}
        return {**info.debug_config(self._parts.options), **addresses}

    def node_meta(self) -> Mapping[str, str]:
        return node_identity(self._parts.options, self.node_id).meta

    def coordinate(self) -> Coordinate:
        return self._parts.gossip.lan.coordinate()

    def stats(self) -> Mapping[str, Mapping[str, str]]:
        parts, gossip = self._parts, self._parts.gossip
        sections: dict[str, Mapping[str, str]] = {
            "agent": info.agent_section(parts.local),
            "build": info.build_section(),
            **parts.mode.stats(),
            "runtime": info.runtime_section(),
            "serf_lan": gossip.lan.stats(),
        }
        if gossip.wan is not None:
            sections["serf_wan"] = gossip.wan.stats()
        return sections

    def set_token(self, slot: str, secret: str) -> None:
        self._parts.set_token(slot, secret)

    async def wait_for_sync(self) -> None:
        await self._parts.wait_for_sync()

    async def reload(self) -> None:
        await self._parts.reload()

    # --- Membership --------------------------------------------------------------------------------------------------

    def members(self, *, wan: bool) -> Sequence[MemberInfo] | None:
        pool = self._parts.gossip.wan if wan else self._parts.gossip.lan
        return None if pool is None else [member_to_api(member) for member in pool.members()]

    def local_member(self) -> MemberInfo:
        return member_to_api(self._parts.gossip.lan.local_member())

    async def join(self, address: str, *, wan: bool) -> None:
        pool = self._parts.gossip.wan if wan else self._parts.gossip.lan
        if pool is None:
            raise InvalidRequest("Must be a server to join WAN cluster")
        await pool.join([address])

    async def leave(self) -> None:
        await self._parts.leave()

    async def force_leave(self, node: str, *, prune: bool, wan: bool) -> None:
        pool = self._parts.gossip.wan if wan else self._parts.gossip.lan
        if pool is None:
            raise InvalidRequest("This agent is not in the WAN pool. Send the request to a server.")
        # Gossip lists an agent that has changed the letter case of its name twice. Then the given spelling selects one.
        names = [member.name for member in pool.members() if fold(member.name) == fold(node)]
        try:
            for name in names if names and node not in names else [node]:
                pool.force_leave(name, prune)
        except UnknownMember as error:
            raise InvalidRequest(f"agent: {error}") from None

    # --- User events -------------------------------------------------------------------------------------------------

    async def fire_event(self, event: UserEvent, *, datacenter: str, token: str) -> UserEvent:
        created = create_event(event)
        request = EventFireRequest(datacenter=datacenter, token=token, name=created.name, payload=encode_event(created))
        await self._parts.mode.delegate.call(methods.INTERNAL_EVENT_FIRE, request)
        return created

    def events(self) -> Sequence[UserEvent]:
        return self._parts.events.events()

    async def wait_for_event(self) -> None:
        await self._parts.events.wait_for_event()

    # --- Logs --------------------------------------------------------------------------------------------------------

    def stream_logs(self, level: str, *, as_json: bool) -> AsyncIterator[str]:
        return self._parts.logs.lines(level, as_json=as_json)
