"""Only the CA of the configuration's files can name a server, whichever CAs `auto_encrypt` adds."""

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from discovery.daemon.certificates import Certificates, Contexts
from discovery.local.checks.tls import TlsContexts as CheckContexts
from discovery.transport.connection import Connection
from discovery.transport.connection_types import RAFT, RPC, TLS
from discovery.transport.dialer import Dialer
from discovery.transport.listener import Listener
from discovery.transport.rpc.server import RpcServer, is_called_by_server
from discovery.transport.tls import TlsOptions, read_contexts
from discovery.wire import msgpack_rpc
from tests.framework.certificates import Ca, remove_chain
from tests.unit.transport.rpc.helpers import METHODS, start_listener

SERVER = "server.dc1.consul"
WILDCARD = "*.dc1.consul"
Pair = tuple[str, str]


class Port:
    """Server port that tells each caller its role. All callers have the address of a server."""

    def __init__(self, directory: Path, *, depth: int = 0, source: str = "ca_file", **flags: Any) -> None:
        (directory / "files").mkdir()
        (directory / "mesh").mkdir()
        self.root = Ca(directory / "files")
        self.issuer = Ca(directory, "issuer", self.root) if depth else self.root
        self.pair = self.issuer.issue("server", SERVER)
        flags |= {source: self.root.file if source == "ca_file" else str(directory / "files")}
        self.options = TlsOptions(
            cert_file=self.pair[0], key_file=self.pair[1], verify_incoming=True, issues_certificates=True, **flags
        )
        self.certificates = Certificates(self.read())
        self.address = ""

    def read(self) -> Contexts:
        unused = read_contexts(TlsOptions())
        return Contexts(read_contexts(self.options), unused, unused, {}, None, CheckContexts(), {})

    def trust(self, *ca_certificates: Ca) -> None:
        self.certificates.trust("".join(Path(each.file).read_text() for each in ca_certificates))

    @asynccontextmanager
    async def listen(self) -> AsyncIterator[None]:
        async def tell_role(_method: str, _request: object) -> object:
            return ["server" if is_called_by_server(self.certificates.rpc, lambda _: True) else "client"]

        accept = RpcServer(tell_role, METHODS, admit=None).accept_single_stream
        async with start_listener(
            Listener({RPC: accept, RAFT: accept}, self.certificates.rpc, check_type=lambda _: None)
        ) as self.address:
            yield

    async def find_roles(self, pair: Pair) -> tuple[str, str]:
        """Return the roles of a certificate on an RPC connection and on a Raft connection."""
        context = create_context(pair)
        return (await self.call(context, RPC))[0], (await self.call(context, RAFT))[0]

    async def call(self, context: ssl.SSLContext, kind: int, session: ssl.SSLSession | None = None) -> tuple[str, Any, Any]:
        """Return the role, the session, and whether it was resumed."""

        def call() -> tuple[str, Any, Any]:
            host, _, port = self.address.rpartition(":")
            with socket.create_connection((host, int(port)), timeout=30) as plain:
                plain.sendall(bytes([TLS]))
                try:
                    with context.wrap_socket(plain, session=session) as connection:
                        connection.sendall(bytes([kind]) + msgpack_rpc.encode_request(1, "Status.Peers", b"\xc0"))
                        reply = b""
                        while not reply.endswith((b"server", b"client")):
                            reply += (data := connection.recv(4096))
                            if not data:
                                return "refused", None, False
                        return reply[-6:].decode(), connection.session, connection.session_reused
                except ssl.SSLError, ConnectionError:
                    return "refused", None, False

        return await asyncio.to_thread(call)


def append_certificates(file: str, *ca_certificates: Ca) -> None:
    Path(file).write_text(Path(file).read_text() + "".join(Path(each.file).read_text() for each in ca_certificates))


def create_context(pair: Pair) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.load_cert_chain(*pair)
    return context


@pytest.mark.parametrize("flags", [{"verify_server_hostname": True}, {}, {"verify_raft_hostname": False}], ids=str)
@pytest.mark.parametrize("source", ["ca_file", "ca_path"])
@pytest.mark.parametrize("depth", [0, 1])
async def test_ca_of_the_mesh_names_only_clients(tmp_path: Path, depth: int, source: str, flags: dict[str, bool]) -> None:
    port = Port(tmp_path, depth=depth, source=source, **flags)
    mesh, successor = Ca(tmp_path / "mesh", "mesh"), Ca(tmp_path / "mesh", "successor")
    issuers = (mesh, Ca(tmp_path / "mesh", "secondary", mesh))
    forged = [issuer.issue(f"forged{number}", SERVER) for number, issuer in enumerate(issuers)]
    padded = mesh.issue("padded", SERVER)
    append_certificates(padded[0], port.issuer, port.root)
    port.trust(mesh)
    async with port.listen():
        for change in ("", "reload", "rotation"):
            if change == "reload":
                port.certificates.replace(port.read())
            elif change == "rotation":
                port.trust(successor, mesh, port.root)
            assert [await port.find_roles(pair) for pair in (*forged, padded)] == [("client", "refused")] * 3
            assert await port.find_roles(port.pair) == ("server", "server")


@pytest.mark.parametrize("source", ["ca_file", "ca_path"])
@pytest.mark.parametrize("depth", [0, 1])
async def test_removed_root_of_the_mesh_is_refused_without_a_reload(tmp_path: Path, depth: int, source: str) -> None:
    port = Port(tmp_path, depth=depth, source=source)
    retired, active = Ca(tmp_path / "mesh", "retired"), Ca(tmp_path / "mesh", "active")
    stolen = create_context(retired.issue("stolen", SERVER))
    port.trust(active, retired)
    async with port.listen():
        role, session, _ = await port.call(stolen, RPC)
        assert role == "client"
        # The operator is about to replace this file, which must not keep the root trusted.
        await asyncio.to_thread(Path(port.root.file).unlink)
        port.trust(active)
        assert [(await port.call(stolen, RPC, each))[0] for each in (None, session)] == ["refused", "refused"]
        assert await port.find_roles(active.issue("agent", SERVER)) == ("client", "refused")
        assert await port.find_roles(port.pair) == ("server", "server")


@pytest.mark.parametrize("name", ["ca", "issuer", " Issuer"])
async def test_copied_name_of_an_ca_names_no_server(tmp_path: Path, name: str) -> None:
    port = Port(tmp_path, depth=name != "ca")
    mesh = Ca(tmp_path / "mesh", name)
    port.trust(mesh)
    async with port.listen():
        assert "server" not in await port.find_roles(mesh.issue("forged", SERVER))
        assert await port.find_roles(port.pair) == ("server", "server")


async def test_server_of_a_renewed_intermediate_with_the_same_name_is_accepted(tmp_path: Path) -> None:
    """The certificates have no key identifiers, so only the chain that the peer sends tells the intermediates apart."""
    port = Port(tmp_path, depth=1)
    (tmp_path / "renewed").mkdir()
    renewed = Ca(tmp_path / "renewed", "issuer", port.root)
    port.trust(Ca(tmp_path / "mesh", "mesh"))
    async with port.listen():
        assert await port.find_roles(renewed.issue("other", SERVER)) == ("server", "server")


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_resumed_session_of_the_mesh_is_no_server(tmp_path: Path, version: ssl.TLSVersion) -> None:
    port = Port(tmp_path)
    port.trust(mesh := Ca(tmp_path / "mesh", "mesh"))
    context = create_context(mesh.issue("forged", SERVER))
    context.maximum_version = version
    async with port.listen():
        _, session, _ = await port.call(context, RPC)
        role, _, is_resumed = await port.call(context, RPC, session)
        assert (role, is_resumed) == ("client", True)


async def test_outgoing_connection_refuses_a_server_of_the_mesh(tmp_path: Path) -> None:
    (tmp_path / "forged").mkdir()
    port, forged = Port(tmp_path, verify_server_hostname=True), Port(tmp_path / "forged")
    port.trust(forged.root)
    async with forged.listen():
        with pytest.raises(OSError, match=r"the peer's certificate is (invalid|from an unknown authority)"):
            await Dialer(port.certificates.rpc, timeout=30).dial(forged.address, RAFT, Connection())


async def test_intermediate_in_ca_file_is_trusted_without_its_siblings(tmp_path: Path) -> None:
    """A mesh CA that copies the name of the parent must not make the parent trusted, which the certificate file contains."""
    port = Port(tmp_path, depth=1)
    parent = port.issuer
    issuer, sibling = Ca(tmp_path, "trusted", parent), Ca(tmp_path, "sibling", parent)
    pair = issuer.issue("own", SERVER)
    append_certificates(pair[0], port.root)
    remove_chain(issuer.file)
    port.options = replace(port.options, ca_file=issuer.file, cert_file=pair[0], key_file=pair[1])
    port.certificates.replace(port.read())
    async with port.listen():
        for name in ("mesh", "issuer", "ca", "trusted"):
            port.trust(Ca(tmp_path / "mesh", name))
            assert await port.find_roles(pair) == ("server", "server")
            for other in (sibling, parent, port.root):
                assert await port.find_roles(other.issue("other", SERVER)) == ("refused", "refused")


async def test_mesh_ca_below_the_trusted_root_names_no_server(tmp_path: Path) -> None:
    port = Port(tmp_path, depth=1)
    port.trust(mesh := Ca(tmp_path / "mesh", "mesh", port.root))
    async with port.listen():
        assert await port.find_roles(mesh.issue("forged", SERVER)) == ("client", "refused")
        assert await port.find_roles(port.pair) == ("server", "server")


@pytest.mark.parametrize("depth", [0, 1])
async def test_ca_of_both_servers_and_mesh_names_only_the_servers(tmp_path: Path, depth: int) -> None:
    port = Port(tmp_path, depth=depth)
    port.trust(port.issuer)
    agent = port.issuer.issue("agent", SERVER, uri="spiffe://1234.consul/agent/client/dc/dc1/id/a")
    async with port.listen():
        assert await port.find_roles(port.pair) == ("server", "server")
        assert await port.find_roles(agent) == ("client", "refused")


@pytest.mark.parametrize("own", [(SERVER,), ("SERVER.DC1.Consul",), (WILDCARD,), (SERVER, WILDCARD), (SERVER, "*.example.com")])
async def test_wildcard_names_a_server_only_if_the_own_certificate_has_it(tmp_path: Path, own: tuple[str, ...]) -> None:
    port = Port(tmp_path)
    pair = port.root.issue("own", *own)
    port.options = replace(port.options, cert_file=pair[0], key_file=pair[1], has_raft_peers=True)
    port.certificates.replace(port.read())
    port.trust(mesh := Ca(tmp_path / "mesh", "mesh"))
    is_server = dict.fromkeys(("*.consul", "*.dc2.consul", "*.*.consul", "s*.dc1.consul", "client.dc1.consul"), False)
    is_server |= {SERVER: True, SERVER.upper(): True, WILDCARD: WILDCARD in own}
    async with port.listen():
        for name, expected in is_server.items():
            roles = await port.find_roles(port.root.issue("peer", name))
            assert roles == (("server", "server") if expected else ("client", "refused")), name
        assert await port.find_roles(mesh.issue("forged", WILDCARD)) == ("client", "refused")
