"""Writes that the leader or the store judges. Both releases accept and reject the same ones."""

import json
import re
from collections.abc import Iterator
from typing import Any, NamedTuple

from tests.framework.agents import Agent

KINDS = ("service-defaults", "service-resolver", "service-splitter", "service-intentions", "ingress-gateway")
PERMISSIONS = [{"Action": "allow", "HTTP": {"PathPrefix": "/"}}]


class Write(NamedTuple):
    is_accepted: bool
    method: str
    path: str
    body: object = None


def create_proxy(name: str, *paths: tuple[str, int]) -> dict[str, Any]:
    """Return a sidecar that exposes paths on these listener ports."""
    exposed = [{"Path": path, "ListenerPort": port, "LocalPathPort": 80} for path, port in paths]
    proxy = {"DestinationServiceName": name, "Expose": {"Paths": exposed}}
    return {"ID": f"{name}-proxy", "Service": f"{name}-proxy", "Kind": "connect-proxy", "Port": 21000, "Proxy": proxy}


def create_registration(node: str, **parts: object) -> dict[str, object]:
    return {"Node": node, "Address": "192.0.2.3", **parts}


def _list_entry_writes(name: str) -> Iterator[Write]:
    def put(is_accepted: bool, kind: str, **fields: object) -> Write:
        return Write(is_accepted, "PUT", "config", {"Kind": kind, "Name": name, **fields})

    def put_dependent(is_accepted: bool) -> Iterator[Write]:
        yield put(is_accepted, "service-splitter", Splits=[{"Weight": 100}])
        yield put(is_accepted, "ingress-gateway", Listeners=[{"Port": 80, "Protocol": "http", "Services": [{"Name": name}]}])
        yield put(is_accepted, "service-intentions", Sources=[{"Name": "job", "Permissions": PERMISSIONS}])
        yield Write(is_accepted, "PUT", f"connect/intentions/exact?source=api&destination={name}", {"Permissions": PERMISSIONS})

    yield from put_dependent(is_accepted=False)
    yield put(True, "service-defaults", Protocol="http")
    yield from put_dependent(is_accepted=True)
    yield put(False, "service-defaults", Protocol="tcp")
    yield put(False, "service-resolver", Redirect={"Service": f"{name}-other", "ServiceSubset": "missing"})
    yield Write(True, "DELETE", f"config/service-splitter/{name}")
    yield Write(True, "DELETE", f"config/ingress-gateway/{name}")
    yield Write(False, "DELETE", f"config/service-defaults/{name}")
    denial = {"SourceName": "web", "DestinationName": name, "Action": "deny"}
    yield Write(True, "POST", "connect/intentions", denial)
    yield Write(False, "POST", "connect/intentions", denial | {"Action": "allow"})
    yield Write(False, "POST", "connect/intentions", denial | {"SourceName": "part*"})


def _list_catalog_writes(name: str) -> Iterator[Write]:
    def register(is_accepted: bool, **parts: object) -> Write:
        return Write(is_accepted, "PUT", "catalog/register", create_registration(name, **parts))

    def transact(is_accepted: bool, service: dict[str, object], *others: object) -> Write:
        return Write(is_accepted, "PUT", "txn", [{"Service": {"Verb": "set", "Node": name, "Service": service}}, *others])

    yield register(True, Service=create_proxy(name, ("/a", 21500), ("/b", 21501)))
    yield register(False, Service=create_proxy(name, ("/a", 21500), ("/b", 21500)))
    yield register(False, Service=create_proxy(name) | {"Proxy": {}})
    yield register(False, Service={"Service": name, "Meta": {"not a key": ""}})
    yield register(False, Check={"Name": "up", "ServiceID": "missing"})
    yield transact(True, {"ID": "a", "Service": name})
    yield transact(False, {"ID": "b", "Service": name, "Meta": {"not a key": ""}})
    yield transact(False, {"ID": "c", "Service": name}, {"KV": {"Verb": "get", "Key": "missing"}})


def list_writes(name: str) -> list[Write]:
    """Return writes of entries, intentions, registrations and transactions for a new service and node called `name`."""
    return [*_list_entry_writes(name), *_list_catalog_writes(name)]


def send(agent: Agent, write: Write, name: str) -> tuple[int, str]:
    """Assert that a write has its outcome. Return the status, and the text of a rejection without `name`, IDs and hops."""
    status, _, data = agent.status_of(write.method, f"/v1/{write.path}", write.body)
    assert (status == 200) is write.is_accepted, (write, status, data)
    return status, "" if write.is_accepted else re.sub(rf"rpc error making call: |{name}|[0-9a-f-]{{36}}", "", data.decode())


def send_all(agent: Agent, name: str) -> tuple[tuple[int, str], ...]:
    return tuple(send(agent, write, name) for write in list_writes(name))


def read_own_state(server: Agent, name: str) -> list[object]:
    """Return what the writes for `name` have left on this server, with the indexes."""
    paths = [*(f"config/{kind}/{name}" for kind in KINDS), f"catalog/node/{name}", f"health/node/{name}"]
    replies = (server.status_of("GET", f"/v1/{path}?stale") for path in paths)
    return [json.loads(data) if status == 200 else status for status, _, data in replies]


def read_state(agent: Agent, *names: str) -> list[object]:
    """Return what these writes may change, with the indexes."""
    paths = [*(f"config/{kind}" for kind in KINDS), "connect/intentions", *(f"catalog/node/{name}" for name in names)]
    return [agent.http("GET", f"/v1/{path}?consistent") for path in paths]
