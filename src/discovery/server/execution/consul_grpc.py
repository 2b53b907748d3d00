"""Calls that Consul's client agents, since release 1.13, make by gRPC on the server port, except for the health stream.

Source: the metadata names of Consul 1.16.4.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from discovery.base.errors import DiscoveryError
from discovery.model.capabilities import is_unavailable
from discovery.model.mesh.peers import IndexedMeshPeers, MeshPeersRequest
from discovery.model.rpc.requests import TransferLeaderRequest, TransferLeaderResponse
from discovery.syntax.duration import Duration, InvalidDuration, Nanoseconds
from discovery.tasks import load_module
from discovery.transport.grpc.calls import Call, Router
from discovery.transport.grpc.server_port import report_errors
from discovery.wire.consul_forms import TRANSFER_LEADER_PATH
from discovery.wire.grpc import GrpcError, Status
from discovery.wire.protobuf import decode

_TRUST_BUNDLES_PATH: Final = "/hashicorp.consul.internal.peering.PeeringService/TrustBundleListByService"
_MAX_WAIT_SECONDS: Final = 600.0
_UPGRADE_SECONDS: Final = 30.0
"""Time after which a blocking call returns while some servers are too old to have peers."""

Transfer = Callable[[TransferLeaderRequest], Awaitable[TransferLeaderResponse]]
ReadPeers = Callable[[MeshPeersRequest], Awaitable[IndexedMeshPeers]]


def add_routes(router: Router, *, read_peers: ReadPeers, transfer: Transfer) -> None:
    router.add_unary(TRANSFER_LEADER_PATH, partial(_transfer_leader, transfer))
    router.add_unary(_TRUST_BUNDLES_PATH, partial(_list_trust_bundles, read_peers))


async def _transfer_leader(transfer: Transfer, message: bytes, call: Call) -> bytes:
    await load_module("discovery.wire.consul_messages")
    from discovery.wire import consul_messages as m

    with report_errors():
        reply = await transfer(TransferLeaderRequest(id=decode(m.TransferLeaderRequest, message).id, token=call.metadata.token))
    return m.TransferLeaderResponse(success=reply.success).SerializeToString()


async def _list_trust_bundles(read: ReadPeers, message: bytes, call: Call) -> bytes:
    """Return the trust bundles of the cluster peers that may call a service.

    Without the bundle of a peer, Consul's sidecars ignore its intentions, even those that deny the requests from a mesh gateway.
    Consul's agents repeat the call for each sidecar as soon as it returns, so it must wait even if the servers are too old.
    """
    call.hold(len(message))
    await load_module("discovery.wire.consul_messages")
    from discovery.wire import consul_messages as m

    metadata = call.metadata
    try:
        seconds = Duration.parse(metadata.max_query_time.decode("latin-1") or "0") / 1e9
    except InvalidDuration as error:
        raise GrpcError(Status.INVALID_ARGUMENT, f"max-query-time: {error}") from None
    seconds = seconds if 0 < seconds < _MAX_WAIT_SECONDS else _MAX_WAIT_SECONDS
    index = int(metadata.min_query_index[:18]) if metadata.min_query_index.isdigit() else 0
    with report_errors():
        request = MeshPeersRequest(
            service_name=decode(m.TrustBundlesRequest, message).service_name,
            token=metadata.token,
            allow_stale=True,
            min_query_index=index,
            max_query_time=Nanoseconds(int(seconds * 1e9)),
        )
        try:
            reply = await read(request)
        except DiscoveryError as error:
            if not is_unavailable(error):
                raise
            await asyncio.sleep(min(seconds, _UPGRADE_SECONDS) if index else 0)
            reply = IndexedMeshPeers()
    peers = [each for each in reply.peers if each.services]
    bundles = [m.TrustBundle(trust_domain=each.trust_domain, peer_name=each.name, root_pems=each.roots) for each in peers]
    return m.TrustBundlesResponse(index=reply.index or 1, bundles=bundles).SerializeToString()
