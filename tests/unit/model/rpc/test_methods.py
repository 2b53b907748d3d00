"""Table of RPC methods."""

from typing import Any

import msgspec
import pytest

from discovery.model.rpc.requests import QueryMeta, QueryOptions, Request
from tests.framework.schema import METHODS


@pytest.mark.parametrize("name", METHODS)
def test_requests_and_replies_can_be_encoded_and_decoded(name: str) -> None:
    method = METHODS[name]
    assert method == name
    request = method.request_type()
    assert (
        msgspec.msgpack.decode(msgspec.msgpack.encode(request, enc_hook=int), type=method.request_type, dec_hook=convert)
        == request
    )
    if isinstance(method.reply_type, type) and issubclass(method.reply_type, msgspec.Struct):
        reply = method.reply_type()
        assert (
            msgspec.msgpack.decode(msgspec.msgpack.encode(reply, enc_hook=int), type=method.reply_type, dec_hook=convert) == reply
        )


def convert(field_type: Any, value: Any) -> Any:
    return field_type(value)


@pytest.mark.parametrize("name", [name for name, method in METHODS.items() if method.write])
def test_write_requests_contain_datacenter_and_token(name: str) -> None:
    assert issubclass(METHODS[name].request_type, Request)


WITHOUT_INDEX = (
    "Operator.",
    "Status.",
    "Catalog.ListDatacenters",
    "ACL.Authorize",
    "ConnectCA.ConfigurationGet",
    "Etcd.ListKeys",
    "Etcd.ReadKey",
    "Internal.ServerReports",
    "Internal.WriteAccess",
    "Range.OpenView",
    "Range.Status",
)
"""Methods that do not support blocking queries, although their requests have the fields for them."""
READS = [
    name
    for name, method in METHODS.items()
    if issubclass(method.request_type, QueryOptions) and not name.startswith(WITHOUT_INDEX)
]


@pytest.mark.parametrize("name", READS)
def test_replies_to_blocking_queries_contain_an_index(name: str) -> None:
    assert issubclass(METHODS[name].reply_type, QueryMeta)
