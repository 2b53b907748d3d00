"""Requests of a client agent for its certificate."""

import asyncio
import random
import time
from typing import Any

import pytest

from discovery.features.mesh.agent import auto_encrypt
from discovery.features.mesh.ca import certificates
from discovery.features.mesh.ca.identity import AgentIdentity
from discovery.features.mesh.schema import AgentCertificate, CaRoots, IssuedCertificate
from discovery.syntax.timestamp import Timestamp
from discovery.transport.rpc.client import NoReply
from tests.unit.config.helpers import load_options

HOUR = 3600 * 10**9


class Soon(random.Random):
    """Chooses the earliest time, so that the test need not wait."""

    def uniform(self, a: float, _b: float) -> float:
        return min(a, 0.0) if a >= 1 else a


class Servers:
    """Servers whose first reply is lost. The root changes once, when the agent has its first certificate."""

    def __init__(self) -> None:
        self.rpc: Any = None
        self.requests: list[certificates.SigningRequest] = []
        self.used: list[str] = []
        self.tokens: list[str] = []
        self.reads = 0

    async def issue(self, _dialer: Any, address: str, _method: Any, request: Any, *, timeout: float) -> AgentCertificate:
        self.requests.append(certificates.parse_signing_request(request.csr))
        self.tokens.append(request.token)
        if len(self.requests) == 1:
            raise NoReply(address, sent=False, reason=f"no reply within {timeout:g} s")
        now = time.time_ns()
        issued = IssuedCertificate(
            cert_pem=str(len(self.requests)), valid_after=Timestamp(now), valid_before=Timestamp(now + HOUR)
        )
        return AgentCertificate(issued_cert=issued, connect_ca_roots=CaRoots(index=5, active_root_id="old"))

    async def call(self, _method: Any, request: Any) -> CaRoots:
        assert request.min_query_index == 5
        self.reads += 1
        if self.reads > 1:
            await asyncio.Event().wait()
        return CaRoots(index=6, active_root_id="new")

    def use_issued(self, certificate: str, _key: str, *, check_names: bool) -> None:
        assert not check_names
        self.used.append(certificate)


async def test_certificate_is_requested_again_after_a_failure_and_a_change_of_the_root(monkeypatch: pytest.MonkeyPatch) -> None:
    servers: Any = Servers()
    monkeypatch.setattr(auto_encrypt, "call_without_certificate", servers.issue)
    options = load_options('auto_encrypt { tls = true dns_san = ["n.example"] ip_san = ["10.0.0.1"] } ca_file = "/ca.pem"')
    has_second = asyncio.Event()
    requester = auto_encrypt.CertificateRequester(
        options,
        servers,
        servers,
        list_servers=lambda: ["127.0.0.1:8300"],
        token=lambda: "secret",
        on_issued=lambda: has_second.set() if len(servers.used) == 2 else None,
        rng=Soon(),
    )
    task = asyncio.create_task(requester.run())
    async with asyncio.timeout(20):
        await has_second.wait()
    task.cancel()
    request = servers.requests[0]
    assert (servers.used, set(servers.tokens)) == (["2", "3"], {"secret"})
    assert request.identity == AgentIdentity("dummy.trustdomain", "dc1", "n")
    assert (request.dns_names, request.ip_addresses) == (("localhost", "n.example"), ("127.0.0.1", "::1", "10.0.0.1"))
