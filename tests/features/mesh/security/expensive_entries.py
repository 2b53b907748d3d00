"""Config entries that are expensive to validate or compile."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final
from unittest.mock import patch

from msgspec.structs import replace

from discovery.features.mesh.leader.entry_writer import Change, EntryWriter
from tests.framework.agents import Agent

Entry = dict[str, Any]
MAX_RESPONSE_BYTES: Final = 16 << 20


def entry(kind: str, name: str = "web", **fields: Any) -> Entry:
    return {"Kind": kind, "Name": name, **fields}


HTTP: Final = entry("proxy-defaults", "global", Config={"protocol": "http"})
resolver = partial(entry, "service-resolver")


def names(count: int, prefix: str = "s") -> list[str]:
    return [f"{prefix}{number}" for number in range(count)]


def subsets(count: int) -> Entry:
    return {name: {} for name in names(count)}


def failover(count: int) -> Entry:
    return {"*": {"Datacenters": names(count, "dc")}}


def router(destinations: list[Entry], name: str = "web") -> Entry:
    return entry("service-router", name, Routes=[{"Destination": each} for each in destinations])


def splitter(splits: list[Entry], name: str = "web") -> Entry:
    return entry("service-splitter", name, Splits=[{"Weight": 0 if at else 100, **each} for at, each in enumerate(splits)])


def to_subsets(count: int) -> list[Entry]:
    return [{"ServiceSubset": name} for name in names(count)]


def to_services(count: int, prefix: str = "s") -> list[Entry]:
    return [{"Service": name} for name in names(count, prefix)]


def headers(count: int) -> Entry:
    return {"Set": dict.fromkeys(names(count, "x-"), "1")}


def listeners(count: int, **fields: Any) -> list[Entry]:
    return [{"Port": 1000 + number, "Protocol": "http", **fields} for number in range(count)]


def gateway(count: int) -> Entry:
    return entry("api-gateway", "edge", Listeners=[{"Name": str(each["Port"]), **each} for each in listeners(count)])


def route(**fields: Any) -> Entry:
    return entry("http-route", **{"Parents": [{"Name": "edge"}], "Rules": [{"Services": [{"Name": "web"}]}], **fields})


def intentions(count: int, **fields: Any) -> Entry:
    return entry("service-intentions", Sources=[{"Name": name, "Action": "allow"} for name in names(count)], **fields)


def permissions(action: str, count: int) -> list[Entry]:
    return [{"Action": action, "HTTP": {"PathExact": f"/{name}"}} for name in names(count)]


def spell(number: int) -> str:
    return "".join(letter.upper() if number >> place & 1 else letter for place, letter in enumerate("abcdefghijklm"))


SHAPES: Final[dict[str, Callable[[int, int], list[Entry]]]] = {
    "routes x datacenters": lambda m, n: [resolver(Subsets=subsets(m), Failover=failover(n)), router(to_subsets(m))],
    "splits x targets": lambda m, n: [
        resolver(Subsets=subsets(m), Failover={"*": {"Targets": to_services(n)}}),
        splitter(to_subsets(m)),
    ],
    "spellings x datacenters": lambda m, n: [
        router([{"Service": spell(number)} for number in range(m)]),
        resolver(spell(0), Failover=failover(n)),
    ],
    "routes x splits": lambda m, n: [splitter(to_services(n)), router([{}] * m)],
    "splits x splits": lambda m, n: [
        splitter([{"Service": "inner", "Namespace": name} for name in names(m)]),
        splitter(to_services(n), "inner"),
    ],
    "headers x splits": lambda m, n: [
        splitter(to_services(n), "inner"),
        splitter([{"Service": "inner", "RequestHeaders": headers(m)}]),
    ],
    "indirect": lambda m, n: [
        resolver("last", Subsets=subsets(m)),
        splitter([{"Service": "last", **each} for each in to_subsets(m)], "middle"),
        router([{"Service": "middle"}]),
        resolver("last", Subsets=subsets(m), Failover=failover(n)),
    ],
    "routes x redirects": lambda m, n: [
        *(resolver(f"s{number}", Redirect={"Service": f"s{number + 1}"}) for number in reversed(range(n // 50 + 1))),
        router([{"Service": "s0"}] * m),
    ],
    "referrers x splits": lambda m, n: [
        *(router([{"Service": "web"}], name) for name in names(m // 50 + 1, "r")),
        splitter(to_services(n)),
        entry("proxy-defaults", "global", Config={"protocol": "grpc"}),
    ],
    "subsets x failovers": lambda m, n: [
        resolver(Subsets=subsets(max(m, n)), Failover={name: {"Service": "other"} for name in names(n)})
    ],
    "routes x name": lambda m, n: [resolver(Redirect={"Service": "x" * 50 * n}), router([{}] * m)],
    "routes x hash policies": lambda m, n: [
        resolver(Subsets=subsets(m), LoadBalancer={"Policy": "maglev", "HashPolicies": [{"SourceIP": True}] * n}),
        router(to_subsets(m)),
    ],
    "routes x regions": lambda m, n: [
        resolver(Subsets=subsets(m), Failover={"*": {"Service": "other", "Policy": {"Regions": names(n, "region-" * 8)}}}),
        router(to_subsets(m)),
    ],
    "wildcards x services": lambda m, n: [
        *(entry("service-defaults", name, Protocol="http") for name in names(n // 50)),
        entry("ingress-gateway", "edge", Listeners=listeners(m, Services=[{"Name": "*"}])),
    ],
    "listeners x parents": lambda m, n: [gateway(m), route(Parents=[{"Name": "edge"}] * n)],
    "listeners x hostnames": lambda m, n: [route(Hostnames=names(n)), gateway(m)],
    "filters x services": lambda m, n: [
        route(Rules=[{"Filters": {"Headers": [headers(m)]}, "Services": [{"Name": name} for name in names(n)]}])
    ],
    "sources x meta": lambda m, n: [intentions(m, Meta=dict.fromkeys(names(n), "x" * (500 if n < 100 else 1)))],
    "denials x permissions": lambda m, n: [
        entry("service-intentions", Sources=[{"Name": "a", "Permissions": permissions("deny", m) + permissions("allow", n)}])
    ],
}


def request(agent: Agent, method: str, path: str, body: object = None) -> tuple[int, str]:
    status, _, data = agent.status_of(method, f"/v1/{path}", body, timeout=120)
    assert len(data) < MAX_RESPONSE_BYTES
    return status, data.decode()


def write(agent: Agent, *entries: Entry) -> None:
    for each in entries:
        agent.http("PUT", "/v1/config", each, timeout=120)


def last_index(agent: Agent) -> str:
    return str(agent.http("GET", "/v1/agent/self")["Stats"]["raft"]["last_log_index"])


@contextmanager
def without_limits() -> Iterator[None]:
    """Make the leader propose entries unchecked, like those that it copies from another datacenter."""

    async def write(writer: EntryWriter, command: Change) -> Any:
        return await writer._server.propose(replace(command, is_admitted=True))

    with patch.object(EntryWriter, "write", write):
        yield
