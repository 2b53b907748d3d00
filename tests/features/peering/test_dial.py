"""Tests of the connections to a peer's servers."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest

from discovery.features.peering.transport import DialError, dial
from discovery.transport.grpc.calls import Router
from discovery.wire.grpc import GrpcError, Status
from tests.framework.certificates import Ca
from tests.framework.operations.grpc_calls import PATH, in_virtual_time, serve

NAME = "server.dc1.peering.west.consul"


@asynccontextmanager
async def listen(files: tuple[str, str]) -> AsyncIterator[str]:
    """Start a server that selects no ALPN protocol, like Consul's, and yield its address."""
    (context := ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)).load_cert_chain(*files)
    (router := Router()).add_direct(PATH, lambda request, call: call.respond(request))
    with closing(await asyncio.get_running_loop().create_server(serve(router), "127.0.0.1", 0, ssl=context)) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    await asyncio.sleep(0.1)


@in_virtual_time
async def test_dial_rejects_addresses_that_are_not_the_peer(tmp_path: Path) -> None:
    peer, other = Ca(tmp_path), Ca(tmp_path, "other")
    roots = [await asyncio.to_thread(Path(peer.file).read_text)]
    async with (
        listen(other.issue("other_ca", NAME)) as other_ca,
        listen(peer.issue(NAME)) as service,
        listen(peer.issue("server", NAME)) as server,
    ):
        for address in ("127.0.0.1:1", "127.0.0.1:none", other_ca, service):
            with pytest.raises(DialError) as caught:
                await dial(address, NAME, roots)
            assert caught.value.status == Status.UNAVAILABLE
            assert caught.value.needs_new_token == ("its certificate" in str(caught.value)) == (address in (other_ca, service))
        assert await (await dial(server, NAME, roots)).call(PATH, b"hello") == b"hello"
        with pytest.raises(GrpcError, match="no server name"):
            await dial(service, "", roots)


@pytest.mark.parametrize("roots", [[], ["text"], ["ä"]])
@in_virtual_time
async def test_dial_refuses_unusable_roots(roots: list[str]) -> None:
    with pytest.raises(GrpcError, match="not certificates"):
        await dial("127.0.0.1:1", NAME, roots)
