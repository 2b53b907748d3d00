"""A field that Consul's agents send, and that changes the result, is applied or rejected."""

import contextlib
import sys
from collections.abc import Iterator
from typing import Any, Final, get_origin

import msgspec
import pytest
from msgspec.structs import replace

from discovery.base.errors import DiscoveryError
from discovery.features.mesh.schema import CONFIG_ENTRY_APPLY
from discovery.model.records import Record
from discovery.model.rpc.methods import PREPARED_QUERY_EXECUTE
from discovery.model.rpc.requests import ConfigEntryRequest, PingRequest, PreparedQueryExecuteRequest, QuerySource, Request
from tests.framework.consul import OWN_NAMES
from tests.framework.schema import METHODS
from tests.unit.server.access.cases import CASES, Server
from tests.unit.server.access.cases import server as server

CONSUL_METHODS: Final = [method for name, method in METHODS.items() if not OWN_NAMES.match(name)]
NOT_FOR_SERVERS: Final = {
    **dict.fromkeys(
        (f"QueryOptions.{name}" for name in ("use_cache", "max_age", "must_revalidate", "stale_if_error", "max_stale_duration")),
        "the agent that sends the request applies it",
    ),
    "BootstrapTokensRequest.bootstrap_secret": "the server of the test has had its bootstrap, and rejects the request before",
    "CaConfigurationRequest.op": "Consul's servers overwrite it",
    **dict.fromkeys(("KeyringRequest.key", "KeyringRequest.relay_factor"), "the gossip pool reads it, which is simulated here"),
}
"""Fields that the server of the test need not read, with the reason."""
MORE_CASES: Final = (
    (CONFIG_ENTRY_APPLY, ConfigEntryRequest(op="delete-cas", kind="service-defaults", name="web")),
    (PREPARED_QUERY_EXECUTE, PreparedQueryExecuteRequest(query_id_or_name="public", source=QuerySource(node="_agent"))),
)
"""Requests for fields that are read only together with the value of another one."""
SAMPLES: Final[dict[Any, Any]] = {str: "x", int: 1, bool: True}


def name_field(kind: type, name: str) -> str:
    """Return the name of a field with that of the class that declares it."""
    owner = next(base for base in reversed(kind.__mro__) if issubclass(base, Record) and name in base.__struct_fields__)
    return f"{owner.__name__}.{name}"


def list_variants(request: Any) -> Iterator[Any]:
    """Yield a request, and copies in which one empty field has a value. None of them waits."""
    request = replace(request, max_query_time=1) if hasattr(request, "max_query_time") else request
    for field in msgspec.structs.fields(request):
        if get_origin(field.type) is None and field.type in SAMPLES and not getattr(request, field.name):
            yield replace(request, **{field.name: SAMPLES[field.type]})
    yield request


async def test_servers_read_every_decoded_field(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    read = set()

    def record(request: Request, name: str) -> Any:
        code = sys._getframe(1).f_code
        # Code that copies all fields of a request does not name them.
        if name in type(request).__struct_fields__ and name in (*code.co_names, *code.co_consts) and code.co_filename != __file__:
            read.add(name_field(type(request), name))
        return object.__getattribute__(request, name)

    cases: list[Any] = [*MORE_CASES, *((case.method, case.request) for case in CASES if case.method in CONSUL_METHODS)]
    cases += [(method, method.request_type()) for method in CONSUL_METHODS]
    calls = [(method, variant) for method, request in cases for variant in list_variants(request)]
    for base in (Request, PingRequest):
        monkeypatch.setattr(base, "__getattribute__", record)
    for method, request in calls:
        # To reject a request because of a field is to read it.
        with contextlib.suppress(DiscoveryError):
            await server.call(method, request)
    kinds = {method.request_type for method in CONSUL_METHODS}
    assert {name_field(kind, name) for kind in kinds for name in kind.__struct_fields__} - read == NOT_FOR_SERVERS.keys()
