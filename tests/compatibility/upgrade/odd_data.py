"""Data that one release accepts and another forbids. When you add a validation rule, add a case that it rejects.

A recording has the result of each case's read, whether its release accepted the write or not. So it also shows that a rejected
write stays rejected.
"""

import base64
from typing import NamedTuple

from .judged_writes import create_proxy, create_registration

type Request = tuple[str, str, object]
"""Method, path below `/v1/`, and body."""


class Case(NamedTuple):
    write: Request
    read: str
    delete: Request


def _key(key: str, value: bytes, read: str) -> Case:
    """Return the case of a key that only a transaction can write, because a path would be cleaned."""
    write = [{"KV": {"Verb": "set", "Key": key, "Value": base64.b64encode(value).decode()}}]
    return Case(("PUT", "txn", write), read, ("PUT", "txn", [{"KV": {"Verb": "delete", "Key": key}}]))


def _service(node: str, service: dict[str, object]) -> Case:
    deletion = {"Node": node, "ServiceID": service.get("ID", service["Service"])}
    write = ("PUT", "catalog/register", create_registration(node, Service=service))
    return Case(write, f"catalog/service/{service['Service']}", ("PUT", "catalog/deregister", deletion))


def _proxy(name: str, **settings: object) -> Case:
    return _service(name, create_proxy(name) | {"Proxy": {"DestinationServiceName": name, **settings}})


def _entry(kind: str, name: str, **fields: object) -> Case:
    path = f"config/{kind}/{name}"
    return Case(("PUT", "config", {"Kind": kind, "Name": name, **fields}), path, ("DELETE", path, None))


CASES = {
    "key with two slashes": _key("app//db", b"mine", "kv/app?recurse"),
    "key with one slash": _key("app/db", b"other", "kv/app?recurse"),
    "key with a leading slash": _key("/etc/app", b"rooted", "kv/?keys&separator=/"),
    "key with a parent directory": _key("dots/../up", b"up", "kv/dots?recurse"),
    "one path on two ports": _service("exposed", create_proxy("exposed", ("/health", 21500), ("/health", 21501))),
    "native service without a port": _service("native", {"Service": "native", "Connect": {"Native": True}}),
    "port above 65535": _service("high-port", {"Service": "high-port", "Port": 70000}),
    "long tag": _service("long-tag", {"Service": "long-tag", "Tags": ["t" * 5000]}),
    "wildcard upstream": _proxy("wildcard", Upstreams=[{"DestinationName": "*", "LocalBindPort": 1}]),
    "access log without a path": _proxy("logged", AccessLogs={"Enabled": True, "Type": "file"}),
    "many failover targets": _entry("service-resolver", "wide", Failover={"*": {"Datacenters": [f"d{n}" for n in range(101)]}}),
    "unknown protocol": _entry("service-defaults", "smtp", Protocol="smtp"),
}

LOCAL_SERVICES = [{"ID": "Job-A", "Name": "job", "Port": 1}, {"ID": "job-a", "Name": "job", "Port": 2}]
"""Services of a client, whose IDs differ only in case. The catalog treats such IDs as one."""
LOCAL_READ = "catalog/service/job"
