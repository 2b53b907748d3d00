"""DNS asks the servers only for what its answer needs. The fake catalog ignores that, as Consul does."""

import pytest

from discovery.model.rpc.requests import DCSpecificRequest
from tests.unit.dns.catalog import reference_catalog
from tests.unit.dns.helpers import running_server


@pytest.mark.parametrize(
    ("name", "kind", "field", "value"),
    [
        ("none.query.consul", "A", "query_suffixes", (".none",)),
        ("none.node.consul", "A", "node_suffix", ".none"),
        ("9.9.9.10.in-addr.arpa", "PTR", "node_address", "10.9.9.9"),
    ],
)
async def test_lookup_asks_for_one_row_of_a_list(name, kind, field, value):
    catalog = reference_catalog()
    async with running_server(catalog) as client:
        await client.query(name, kind)
    asked = {(getattr(each, field), each.only_one) for _, each in catalog.calls if isinstance(each, DCSpecificRequest)}
    assert asked == {(value, True)}
