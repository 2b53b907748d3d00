"""Calls that Consul's client agents, since release 1.13, make by gRPC on the server port, except for the health stream.

Source: the field numbers and the names of the metadata of Consul 1.16.4.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from discovery.model.duration import Duration, InvalidDuration
from discovery.model.requests import TransferLeaderRequest, TransferLeaderResponse
from discovery.transport.grpc.calls import Call, Router
from discovery.transport.grpc.server_port import report_errors
from discovery.wire.consul_forms import TRANSFER_LEADER_PATH
from discovery.wire.grpc import GrpcError, Status
from discovery.wire.protobuf import Message, encode_message

_TRUST_BUNDLES_PATH: Final = "/hashicorp.consul.internal.peering.PeeringService/TrustBundleListByService"
_NO_BUNDLES: Final = encode_message({1: 1})
"""Encoded reply that lists no trust bundles and has the index 1."""
_MAX_WAIT_SECONDS: Final = 600.0

Transfer = Callable[[TransferLeaderRequest], Awaitable[TransferLeaderResponse]]


def add_routes(router: Router, *, admit_read: Callable[[], Awaitable[None]], transfer: Transfer) -> None:
    """Add the methods. `admit_read` delays a call, or refuses it with `DiscoveryError`."""
    router.add_unary(TRANSFER_LEADER_PATH, partial(_transfer_leader, transfer))
    router.add_unary(_TRUST_BUNDLES_PATH, partial(_list_trust_bundles, admit_read))


async def _transfer_leader(transfer: Transfer, message: bytes, call: Call) -> bytes:
    with report_errors():
        reply = await transfer(TransferLeaderRequest(id=Message(message).get_text(1), token=call.metadata.token))
    return encode_message({1: reply.success})


async def _list_trust_bundles(admit: Callable[[], Awaitable[None]], message: bytes, call: Call) -> bytes:
    """Return an empty list of trust bundles, because cluster peering is not supported. The call needs no token.

    A blocking call returns only after its wait time. Consul's agents repeat the call for each sidecar as soon as it returns, so
    an immediate reply would cause a busy loop.
    """
    call.hold(len(message))
    with report_errors():
        await admit()
    if call.metadata.min_query_index not in (b"", b"0"):
        try:
            seconds = Duration.parse(call.metadata.max_query_time.decode("latin-1") or "0") / 1e9
        except InvalidDuration as error:
            raise GrpcError(Status.INVALID_ARGUMENT, f"max-query-time: {error}") from None
        await asyncio.sleep(seconds if 0 < seconds < _MAX_WAIT_SECONDS else _MAX_WAIT_SECONDS)
    return _NO_BUNDLES
