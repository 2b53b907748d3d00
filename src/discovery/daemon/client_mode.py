"""Agent in client mode: it stores no data and forwards requests to the servers of its datacenter."""

import asyncio
import random
from collections.abc import Callable, Iterable, Mapping
from typing import Final

import msgspec

from discovery.acl.settings import AccessOptions
from discovery.client.delegate import ClientDelegate
from discovery.client.features import ClientFeatures
from discovery.client.server_contact import ContactHooks, ServerContact
from discovery.config.options import Options
from discovery.model.feature import Feature
from discovery.model.server_members import (
    ALIVE,
    CONFIRMATION_TIME,
    FAILED,
    LEFT,
    Member,
    ServerMember,
    find_servers,
    parse_server,
)
from discovery.tasks import keep_running, start_task
from discovery.telemetry import Metrics
from discovery.transport.dialer import Dialer
from discovery.transport.rpc.client import RpcPool
from discovery.transport.rpc.lookup_forwarder import LookupForwarder
from discovery.transport.rpc.server_selection import ServerList
from discovery.transport.tls import Tls

_REBALANCE_SECONDS: Final = (120.0, 180.0)
"""Minimum and maximum time until the agent returns to its preferred server, to spread the load. The time is random."""


class ClientMode:
    """Implementation of `AgentMode` for clients. It tracks the servers to which `ClientDelegate` sends requests.

    `members` returns the servers in the LAN pool. `on_new_server` is called when a server joins.
    """

    server = None
    blocking_queries = 0

    def __init__(
        self,
        options: Options,
        members: Callable[[], Iterable[Member]],
        *,
        access: AccessOptions,
        tls: Tls,
        metrics: Metrics,
        rng: random.Random,
        on_new_server: Callable[[], object],
        contact_hooks: ContactHooks | None = None,
        features: Iterable[Feature] = (),
    ) -> None:
        self.request_limit = None
        self._datacenter = options.datacenter
        self._acl = "enabled" if options.acl.enabled else "disabled"
        self._members = members
        self._rng = rng
        self._on_new_server = on_new_server
        self._dialer = Dialer(tls, back_off=rng)
        self._pool = RpcPool(self._dialer)
        self._servers = ServerList(rng)
        self._forwarder = LookupForwarder(
            self._pool, self._servers, rng, datacenter=options.datacenter, hold_time=options.performance.rpc_hold_timeout
        )
        hooks = contact_hooks or ContactHooks()
        self._forwarder.get_extra_seconds = hooks.extra_suspicion_seconds
        delegate = ClientDelegate(
            options,
            members,
            access=access,
            dialer=self._dialer,
            servers=self._servers,
            forwarder=self._forwarder,
            is_responding=self._is_responding,
            hooks=hooks,
            metrics=metrics,
            rng=rng,
        )
        self.delegate = self.client_delegate = self.direct_keys = delegate
        self.identities = delegate.identities
        self.records = delegate.records
        # Methods that only pass the request on would add a call to every lookup.
        self.look_up = delegate.look_up
        self.call_unmetered = delegate.call_unmetered
        self._features = ClientFeatures(features, delegate)
        self._contact = ServerContact(self._pool, hooks, self._disconnect_if_unusable, delegate.recovery.set_cut_off)
        self._has_found_servers = asyncio.Event()
        self._rebalancing: asyncio.Task[None] | None = None
        self._known_servers: dict[str, ServerMember] = {}
        """Servers that are alive in gossip, by name."""
        self._unconfirmed: dict[str, asyncio.TimerHandle] = {}
        """Servers that gossip has just reported as failed or left, by name. They are still used until the timer ends."""

    @property
    def connect_seconds(self) -> float:
        return self._dialer.connect_seconds

    def _is_responding(self) -> bool:
        return self._forwarder.is_responding(self._contact.is_trusted)

    def stats(self) -> Mapping[str, Mapping[str, str]]:
        servers = find_servers(self._members(), self._datacenter)
        return {"consul": {"acl": self._acl, "known_servers": str(len(servers)), "server": "false"}}

    def reconfigure(self, options: Options) -> None:
        self.delegate.reconfigure(options)

    # --- Start and stop ----------------------------------------------------------------------------------------------

    async def start(self) -> None:
        self._rebalancing = start_task(keep_running(self._rebalance_forever))
        self._contact.tasks.spawn(keep_running(self._contact.run))

    async def _rebalance_forever(self) -> None:
        while True:
            await asyncio.sleep(self._rng.uniform(*_REBALANCE_SECONDS))
            self._servers.rebalance()

    async def stop(self) -> None:
        if self._rebalancing is not None:
            self._rebalancing.cancel()
        for timer in self._unconfirmed.values():
            timer.cancel()
        await self._contact.tasks.cancel_all()
        await self._features.close()
        await self.delegate.close()
        await self._forwarder.close()
        await self._pool.close()

    def announce_restart(self) -> None:
        self._contact.announce_restart()

    async def prepare_leave(self) -> None:
        """Do nothing: a client stores no data of the cluster."""

    async def hand_over_leadership(self) -> None:
        """Do nothing: a client never leads."""

    async def drain(self) -> None:
        """Do nothing: no other agent sends requests to a client."""

    # --- Gossip events -----------------------------------------------------------------------------------------------

    def find_missing_servers(self) -> str:
        alive = self._known_servers.keys() - self._unconfirmed.keys()
        return "" if alive else "no live server is known"

    async def wait_for_servers(self) -> None:
        await self._has_found_servers.wait()

    def on_gossip_started(self) -> None:
        """Do nothing: `on_member_changed` reports each server."""

    def on_member_changed(self, member: Member) -> None:
        server = parse_server(member)
        if server is None and member.name in self._known_servers:
            # It has returned as a client, possibly before gossip noticed its failure.
            server = msgspec.structs.replace(self._known_servers[member.name], status=LEFT)
        if server is None or server.datacenter != self._datacenter:
            return
        self._features.on_server_changed(member)
        self._contact.update(server)
        timer = self._unconfirmed.pop(server.name, None)
        if timer is not None:
            timer.cancel()
        if server.status == ALIVE:
            previous = self._known_servers.get(server.name)
            self._known_servers[server.name] = server
            if previous is not None and previous.rpc_address != server.rpc_address:
                self._forwarder.on_server_failed(previous.rpc_address)
            self._update_servers()
            self.delegate.subscriptions.on_server_changed()
            # A restarted server may have an empty or older catalog. One that has moved may have missed this node.
            if previous is None or _identify(previous) != _identify(server):
                self._on_new_server()
        else:
            loop = asyncio.get_running_loop()
            self._unconfirmed[server.name] = loop.call_later(CONFIRMATION_TIME, self._on_server_gone, server)

    def _on_server_gone(self, server: ServerMember) -> None:
        del self._unconfirmed[server.name]
        self._known_servers.pop(server.name, None)
        self._disconnect_if_unusable(server)

    def _disconnect_if_unusable(self, server: ServerMember) -> None:
        """Update the list of servers, and fail the calls to `server` if neither gossip nor RPC reaches it."""
        is_failed = server.status == FAILED and server.name not in self._known_servers
        if is_failed and server.rpc_address not in self._contact.list_reachable():
            self._forwarder.on_server_failed(server.rpc_address)
        self._update_servers()

    def _update_servers(self) -> None:
        self._servers.update([server.rpc_address for server in self._known_servers.values()] or self._contact.list_reachable())
        if self._servers:
            self._has_found_servers.set()

    def on_member_reaped(self, member: Member) -> None:
        self.on_member_changed(member)
        self._contact.forget_unless_reachable(member.name)

    def on_wan_changed(self) -> None:
        """Do nothing: clients are not in the WAN pool."""


def _identify(server: ServerMember) -> tuple[str, str, str]:
    return server.id, server.rpc_address, server.start_id
