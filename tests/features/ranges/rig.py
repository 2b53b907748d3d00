"""Test rig for the client of a range's Raft group."""

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Any

import pytest

from discovery.base.errors import NoLeader
from discovery.base.identifiers import Address, join_child_address, join_host_port
from discovery.features.ranges.process.calls import PROBE, bind_method, wrap_error
from discovery.features.ranges.process.group_client import GroupClient
from discovery.model.records import DirEntry
from discovery.model.rpc import methods
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import IndexedDirEntries, KVSRequest
from discovery.transport.connection_types import RPC_MULTIPLEXED
from discovery.transport.dialer import Dialer
from discovery.transport.listener import ChildProcesses, Listener
from discovery.transport.rpc.server import RpcServer

RANGE = 7
WRITE = KVSRequest(op="set", dir_ent=DirEntry(key="a"))
BOUND = {str(each): each for each in (bind_method(method, RANGE) for method in (PROBE, methods.KVS_APPLY, methods.KVS_GET))}


class Process:
    """Process with one replica. `before_reply` runs for each request that it executes as the leader."""

    def __init__(self) -> None:
        self.is_leader = False
        self.executed: list[Any] = []
        self.before_reply: Callable[[], Awaitable[object]] = lambda: asyncio.sleep(0)
        self.listener = Listener(
            {RPC_MULTIPLEXED: RpcServer(self._execute, BOUND, admit=None).accept_multiplexed},
            max_per_client=2,
            tls=None,
            check_type=lambda _: None,
        )

    def take_over(self, connection: socket.socket, _client: str) -> None:
        self.listener.take_over(connection.dup())

    async def _execute(self, method: Method[Any, Any], request: Any) -> object:
        if method == bind_method(PROBE, RANGE):
            return self.is_leader
        if not self.is_leader:
            raise wrap_error(NoLeader())
        self.executed.append(request)
        await self.before_reply()
        return True if method.write else IndexedDirEntries(index=1)


class Rig:
    def __init__(self) -> None:
        self.processes = [Process() for _ in range(3)]
        self.running: ChildProcesses = {number: each.take_over for number, each in enumerate(self.processes)}
        self.port = Listener({}, child_processes=self.running, tls=None, check_type=lambda _: None)
        self.addresses: list[Address] = []
        self.client = GroupClient(Dialer(None), lambda _: self.addresses, hold_time=0)

    def elect(self, number: int) -> Process:
        for position, each in enumerate(self.processes):
            each.is_leader = position == number
        return self.processes[number]


@pytest.fixture
async def rig() -> AsyncIterator[Rig]:
    rig = Rig()
    server = join_host_port(*await rig.port.start("127.0.0.1", 0))
    rig.addresses = [join_child_address(server, number) for number in rig.running]
    async with AsyncExitStack() as cleanup:
        for close in (rig.port.close, rig.client.close, *(each.listener.close for each in rig.processes)):
            cleanup.push_async_callback(close)
        yield rig
