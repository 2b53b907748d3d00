"""The tokens, nodes, services and keys with which each cluster starts."""

import uuid
from base64 import b64encode
from collections.abc import Iterator
from typing import Any

ADMIN_TOKEN, APPLICATION_TOKEN, AGENT_TOKEN, DNS_TOKEN = (str(uuid.UUID(int=number << 64 | number)) for number in range(11, 15))
POLICIES = {
    "application": (
        APPLICATION_TOKEN,
        'key_prefix "app/" { policy = "write" } service_prefix "" { policy = "read" } node_prefix "" { policy = "read" } '
        'service_prefix "job" { policy = "write" intentions = "write" } node_prefix "ext" { policy = "write" } '
        'session_prefix "" { policy = "write" } query_prefix "" { policy = "read" } event_prefix "deploy" { policy = "write" } '
        'agent_prefix "" { policy = "read" }',
    ),
    "agent": (AGENT_TOKEN, 'node_prefix "" { policy = "write" } service_prefix "" { policy = "read" }'),
    "dns": (
        DNS_TOKEN,
        'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" } query_prefix "" { policy = "read" }',
    ),
}
"""The token and the rules of each policy."""
NODES, SERVICES, KEYS = 200, 3000, 4000
QUERY_TEMPLATE = {
    "Name": "q-",
    "Template": {"Type": "name_prefix_match"},
    "Service": {"Service": "${name.suffix}", "OnlyPassing": True},
}


def get_key(number: int) -> str:
    return f"app/data/{number % KEYS // 20}/{number % 20}"


def get_value(number: int) -> bytes:
    """Return the value of 100 bytes that the key with this number has at first."""
    return b"%100d" % (number % KEYS)


def get_service(number: int) -> str:
    return f"s{number % SERVICES}"


def list_nodes(service: int) -> list[int]:
    """Return the numbers of the two nodes on which the service with this number runs."""
    return [2 * service % NODES, 2 * service % NODES + 1]


def get_address(node: int) -> str:
    return f"127.200.0.{node + 1}"


def create_kv_step(verb: str, key: str, value: bytes = b"") -> dict[str, Any]:
    return {"KV": {"Verb": verb, "Key": key} | ({"Value": b64encode(value).decode()} if value else {})}


def list_transaction_steps() -> Iterator[dict[str, Any]]:
    """Yield the steps that write the nodes, services and keys. The service `big` runs on all nodes."""
    for node in range(NODES):
        row = {"Node": f"n{node}", "Address": get_address(node), "Meta": {"zone": f"z{node % 3}"}}
        yield {"Node": {"Verb": "set", "Node": row}}
    instances = [(get_service(service), node) for service in range(SERVICES) for node in list_nodes(service)]
    for name, node in instances + [("big", node) for node in range(NODES)]:
        service = {"ID": name, "Service": name, "Port": 80, "Tags": [f"v{node % 2}", "http"], "Meta": {"version": str(node % 2)}}
        check = {"Node": f"n{node}", "CheckID": name, "Name": "http", "ServiceID": name, "Status": "passing", "Output": "200 OK"}
        yield {"Service": {"Verb": "set", "Node": f"n{node}", "Service": service}}
        yield {"Check": {"Verb": "set", "Check": check}}
    for number in range(KEYS):
        yield create_kv_step("set", get_key(number), get_value(number))
