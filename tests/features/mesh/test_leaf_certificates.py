"""Certificates of services on an agent, signed by a real server."""

import asyncio
import random
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from discovery.acl.identity import TokenUnknown
from discovery.base.errors import CertificateRateExceeded, RequestFailed
from discovery.features.mesh.ca import certificates
from discovery.features.mesh.leaf_certificates import LeafCertificates
from discovery.features.mesh.schema import (
    CONNECT_CA_CONFIGURATION_SET,
    CONNECT_CA_ROOTS,
    CONNECT_CA_SIGN,
    CaConfiguration,
    CaConfigurationRequest,
    IssuedCertificate,
)
from discovery.model.rpc.requests import DCSpecificRequest
from tests.framework.server_rig import start_cluster
from tests.framework.waiting import wait_until
from tests.unit.reads.helpers import create_cache

TIMEOUT = 20.0


class Soon(random.Random):
    """Chooses the earliest time, so that tests need not wait for a renewal."""

    def uniform(self, a: float, _b: float) -> float:
        return a


class Rig:
    """Certificates of an agent. `now` is its clock, `error` what servers return to requests for a signature."""

    def __init__(self, delegate: Any) -> None:
        self.delegate = delegate
        self.error: Exception | None = None
        self.signed = 0
        self.deleted_tokens: set[str] = set()
        self.now = time.time()
        self.cache = create_cache(delegate)
        self.certificates = LeafCertificates(self, self.cache, "dc1", Soon(), lambda: self.now)

    async def call(self, method: Any, request: Any) -> Any:
        if method == CONNECT_CA_SIGN:
            self.signed += 1
            if self.error is not None:
                raise self.error
            if request.token in self.deleted_tokens:
                raise TokenUnknown
        return await self.delegate.call(method, request)

    async def get(self, service: str = "web", min_index: int = 0, token: str = "") -> IssuedCertificate:
        reply = await self.certificates.get(service, token, min_index=min_index, wait_seconds=TIMEOUT)
        assert isinstance(reply.reply, IssuedCertificate)
        return reply.reply

    async def rotate(self) -> None:
        configuration = CaConfiguration(provider="consul", config={"PrivateKey": certificates.create_key("ec", 256)})
        await self.delegate.call(CONNECT_CA_CONFIGURATION_SET, CaConfigurationRequest(config=configuration))


@pytest.fixture
async def rig(tmp_path: Path) -> AsyncIterator[Rig]:
    async with start_cluster(tmp_path, 1, connect_ca={}) as cluster:
        rig = Rig(cluster.nodes[0].server)
        yield rig
        rig.certificates.close()
        rig.cache.close()


async def test_concurrent_requests_share_one_certificate(rig: Rig) -> None:
    found = await asyncio.gather(*(rig.get() for _ in range(20)))
    assert len({leaf.serial_number for leaf in found}) == 1
    assert (rig.signed, await rig.get()) == (1, found[0])
    assert (await rig.get("db")).service_uri.endswith("/svc/db")


async def test_waiting_client_gets_a_new_certificate_after_a_rotation(rig: Rig) -> None:
    before = await rig.get()
    waiting = asyncio.create_task(rig.get(min_index=before.modify_index))
    await rig.rotate()
    after = await waiting
    assert after.modify_index > before.modify_index
    assert after.cert_pem.count("BEGIN CERTIFICATE") == 2
    assert after.private_key_pem != before.private_key_pem
    assert await rig.get() == after


async def test_expired_certificate_is_never_returned(rig: Rig) -> None:
    before = await rig.get()
    rig.now = before.valid_before / 1e9 + 1
    assert (await rig.get()).modify_index > before.modify_index


async def test_failed_renewal_is_repeated_and_keeps_the_old_certificate(rig: Rig) -> None:
    before = await rig.get()
    rig.error = RequestFailed("no")
    await rig.rotate()
    await wait_until(lambda: rig.signed > 2, "a repeated attempt")
    assert await rig.get() == before
    rig.error = None
    assert (await rig.get(min_index=before.modify_index)).modify_index > before.modify_index


async def test_renewal_uses_the_token_of_a_waiting_client_if_the_last_one_was_deleted(rig: Rig) -> None:
    before = await rig.get(token="stays")
    waiting = [asyncio.create_task(rig.get(min_index=before.modify_index, token=token)) for token in ("gone", "stays", "gone")]
    await asyncio.sleep(0)
    rig.deleted_tokens.add("gone")
    await rig.rotate()
    assert (await waiting[1]).modify_index > before.modify_index
    await asyncio.gather(*waiting)


async def test_certificate_of_a_deleted_token_is_dropped_at_its_renewal(rig: Rig, caplog: pytest.LogCaptureFixture) -> None:
    await rig.get(token="gone")
    rig.deleted_tokens.add("gone")
    await rig.rotate()
    await wait_until(lambda: rig.certificates.seconds_left() == 0 or rig.signed > 2, "the renewal")
    assert rig.signed == 2
    assert "certificate not renewed" not in caplog.text


async def test_first_request_does_not_fail_because_of_the_token_of_a_concurrent_one(rig: Rig) -> None:
    rig.deleted_tokens.add("gone")
    results = await asyncio.gather(rig.get(token="gone"), rig.get(token="stays"), return_exceptions=True)
    assert list(map(type, results)) == [TokenUnknown, IssuedCertificate]


async def test_error_of_the_first_request_is_returned(rig: Rig) -> None:
    rig.error = RequestFailed("no")
    with pytest.raises(RequestFailed, match="no"):
        await rig.get()
    rig.error = None
    roots = await rig.delegate.call(CONNECT_CA_ROOTS, DCSpecificRequest())
    assert (await rig.get()).service_uri == f"spiffe://{roots.trust_domain}/ns/default/dc/dc1/svc/web"


@pytest.mark.parametrize("error", [CertificateRateExceeded(), OSError("unexpected")], ids=["rate limit", "unexpected error"])
async def test_pitfall_silent_expiry_is_reported_and_renewal_recovers(
    rig: Rig, error: Exception, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The clock jumps past the expiry, as after a suspension, and servers do not sign at first."""
    monkeypatch.setattr("discovery.features.mesh.leaf_certificates._MAX_SLEEP_SECONDS", 0.05)
    before = await rig.get()
    assert rig.certificates.seconds_left() > rig.certificates.seconds_overdue() == 0
    rig.error, rig.now = error, before.valid_before / 1e9 + 1
    await wait_until(lambda: rig.signed > 2, "a repeated attempt")
    with pytest.raises(type(error)):
        await rig.get()
    assert rig.certificates.seconds_left() < 0 < rig.certificates.seconds_overdue()
    assert "certificate not renewed" in caplog.text

    # The clock of the server has not jumped, so only a longer lifetime reaches beyond the time of the agent.
    configuration = CaConfiguration(provider="consul", config={"LeafCertTTL": "200h"})
    await rig.delegate.call(CONNECT_CA_CONFIGURATION_SET, CaConfigurationRequest(config=configuration))
    rig.error = None
    await wait_until(lambda: rig.certificates.seconds_left() > rig.certificates.seconds_overdue() == 0, "the renewal")
