"""Forwarding of a follower's requests to the leader. It never retries: `NoLeader` tells the caller that a retry is safe."""

from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from discovery.base.errors import (
    DiscoveryError,
    NoLeader,
)
from discovery.model.blocking_waits import is_blocking
from discovery.model.rpc.methods import Method

from .client import NoReply, RpcError, RpcPool
from .forwarder import CALL_ERRORS, Retry, Sender, convert_failure, set_datacenter
from .silent_servers import SilentServers


class LeaderForwarder(Sender):
    """Forwards the requests of a follower to the leader. `get_leader` returns the address of the leader that it knows."""

    def __init__(self, pool: RpcPool, *, datacenter: str, get_leader: Callable[[], str] = lambda: "") -> None:
        super().__init__(pool, datacenter=datacenter)
        self._get_leader = get_leader
        self.sent_call = 0
        self.answered_call = 0
        """Sequence numbers of the newest call to the leader, and of the newest one with a reply. Blocking queries have none."""

        async def find_leader(_silent: str) -> str:
            return get_leader()

        silent_servers = SilentServers(pool, find_leader)
        pool.on_write = lambda address: silent_servers.watch(address, is_leader=address == get_leader())

    async def call[Request: msgspec.Struct, Reply](self, address: str, method: Method[Request, Reply], request: Request) -> Reply:
        """Execute a method on the leader at `ip:port`. Raises `DiscoveryError`."""
        number = 0 if is_blocking(request) else self._number_call(address)
        try:
            reply = await self._send(address, method, set_datacenter(request, self._datacenter))
        except CALL_ERRORS as error:
            self._record_outcome(number, error)
            raise _convert_leader_failure(error, method) from None
        self._record_outcome(number, reply)
        return reply

    async def call_many[Request: msgspec.Struct](
        self, address: str, method: Method[Request, Any], requests: Sequence[Request]
    ) -> list[Any]:
        """Execute requests to the local datacenter like `BatchClient.call_many`. Return the reply or the exception of each."""
        number = self._number_call(address)
        outcomes = await self._batches.call_many(address, method, requests)
        self._record_outcome(number, outcomes[-1] if outcomes else None)
        return [_convert_leader_failure(each, method) if isinstance(each, CALL_ERRORS) else each for each in outcomes]

    def _number_call(self, address: str) -> int:
        if address != self._get_leader():
            return 0
        self.sent_call += 1
        return self.sent_call

    def _record_outcome(self, number: int, outcome: object) -> None:
        if number > self.answered_call and not isinstance(outcome, NoReply):
            self.answered_call = number


def _convert_leader_failure(error: RpcError | NoReply, method: Method[Any, Any]) -> DiscoveryError:
    """Return the error for the caller after a call to the leader has failed. It is `NoLeader` if a retry is safe."""
    converted = convert_failure(error, method)
    if not isinstance(converted, Retry):
        return converted
    return NoLeader(f"the leader at {error.address} cannot be reached: {error}" if isinstance(error, NoReply) else "")
