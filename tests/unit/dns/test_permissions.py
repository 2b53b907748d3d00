"""Cached DNS responses and stale data after the token for lookups has lost its permissions."""

import pytest

from discovery.base.errors import RemoteError
from discovery.dns.options import DnsOptions
from tests.unit.dns.catalog import reference_catalog
from tests.unit.dns.helpers import running_server
from tests.unit.http.identities import FakeIdentities


async def test_changed_permissions_clear_cached_responses() -> None:
    catalog, identities = reference_catalog(), FakeIdentities(dns='service_prefix "" { policy = "read" }')
    async with running_server(catalog, DnsOptions(token="dns"), identities=identities) as client:
        for _ in range(3):
            assert (await client.query("web.service.consul")).rcode == "NOERROR"
        assert client.server.hits == 2
        identities.rules["dns"] = ""
        await client.query("web.service.consul")
        assert client.server.hits == 2


@pytest.mark.parametrize("error", ["ACL not found", "rpc error making call: Permission denied"])
async def test_refused_lookup_gets_no_stale_data(error: str) -> None:
    catalog = reference_catalog()
    async with running_server(catalog, DnsOptions(serve_stale_for=60)) as client:
        assert (await client.query("web.service.consul")).rcode == "NOERROR"
        catalog.failure = RemoteError(error)
        catalog.notify_change()
        assert (await client.query("web.service.consul")).rcode == "SERVFAIL"
