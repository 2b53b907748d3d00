"""`Internal.KeyringOperation`: manages the gossip encryption keys of all pools in all datacenters.

The reply contains one response for the WAN pool, and one for the LAN pool of each datacenter. Source: Consul's RPC.
"""

from collections.abc import Awaitable, Callable

import msgspec

from discovery.model import methods
from discovery.model.errors import DiscoveryError, InvalidRequest
from discovery.model.requests import KeyringRequest, KeyringResponse, KeyringResponses

from .datacenters import Datacenters
from .dispatch import Dispatcher

ExecuteKeyringRequest = Callable[[KeyringRequest], Awaitable[list[KeyringResponse]]]
"""Executes an operation on the pools of this server. With `local_only` or `forwarded`, only on the LAN pool."""

OPERATIONS = ("list", "install", "use", "remove")


async def no_keyrings(request: KeyringRequest) -> list[KeyringResponse]:
    """Return no responses, for a server without gossip pools."""
    return []


class KeyringEndpoint:
    """`execute` runs an operation on the pools of this server."""

    def __init__(self, execute: ExecuteKeyringRequest, datacenters: Datacenters) -> None:
        self._execute = execute
        self._datacenters = datacenters

    def add_to(self, dispatcher: Dispatcher) -> None:
        dispatcher.add_endpoint(methods.INTERNAL_KEYRING_OPERATION, self._operate, any_server=True)

    async def _operate(self, request: KeyringRequest) -> KeyringResponses:
        if request.operation not in OPERATIONS:
            raise InvalidRequest(f'Invalid keyring operation: "{request.operation}"')
        responses = list(await self._execute(request))
        if not (request.local_only or request.forwarded):
            for datacenter in self._datacenters.list_reachable():
                responses += await self._forward(datacenter, request)
        return KeyringResponses(responses=responses, known_leader=True)

    async def _forward(self, datacenter: str, request: KeyringRequest) -> list[KeyringResponse]:
        forwarded = msgspec.structs.replace(request, datacenter=datacenter, forwarded=True)
        try:
            reply = await self._datacenters.call(datacenter, methods.INTERNAL_KEYRING_OPERATION, forwarded)
        except DiscoveryError as error:
            return [KeyringResponse(datacenter=datacenter, error=error.text)]
        return reply.responses or []
