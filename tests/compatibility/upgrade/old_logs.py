"""Generated logs with valid and invalid writes, and what the store of a release before 0.5.0 made of them.

To record them again: `python -m tests.compatibility.upgrade.old_logs COMMIT NAME [PYTHON]`.
"""

import lzma
import random
import subprocess
import sys
from contextlib import suppress
from itertools import batched
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from discovery.base.errors import DiscoveryError
from discovery.features.mesh.entries.rules import normalize_config_entry
from discovery.features.mesh.schema import ConfigEntryChange, Intention, IntentionChange, IntentionRequest
from discovery.model import commands as c
from discovery.model import records as m
from discovery.model.rpc import requests as r
from tests.features.mesh.state.random_entries import COLLIDING, PLAIN, generate_entry
from tests.unit.state.store_helpers import config_entry, kv_op, uuid

from . import apply_old_log
from .releases import EARLIER, Release, build_release

FILE_NAME = "old-logs.xz"
GATEWAYS = ("mesh-gateway", "terminating-gateway", "ingress-gateway", "api-gateway")


class OldLog(NamedTuple):
    blocks: list[bytes]
    failures: list[bool]
    """Whether the old store rejected each command."""
    snapshot: bytes
    """State after the last block."""


def load(file: Path) -> list[OldLog]:
    return msgspec.msgpack.decode(lzma.decompress(file.read_bytes()), type=list[OldLog])


def record(release: Release, file: Path, python: str = sys.executable, count: int = 8) -> None:
    logs = msgspec.msgpack.encode([generate_log(seed) for seed in range(count)])
    file.write_bytes(lzma.compress(subprocess.check_output([*release.prefix, python, apply_old_log.__file__], input=logs)))


def generate_log(seed: int) -> list[bytes]:
    rng, names = random.Random(seed), [PLAIN, COLLIDING][seed % 2]
    commands: list[Any] = [config_entry("proxy-defaults", "global", Config={"protocol": "http"})]
    for _ in range(150):
        with suppress(DiscoveryError):
            commands.append(
                rng.choices([generate_entry_change, generate_intention, generate_catalog_write], [3, 1, 3])[0](rng, names)
            )
    return [c.encode_block(block) for block in batched((replace(each, is_admitted=False) for each in commands), 5, strict=False)]


def pick(rng: random.Random, usual: Any, *others: Any, chance: float = 0.07) -> Any:
    return rng.choice(others) if rng.random() < chance else usual


def generate_entry_change(rng: random.Random, names: list[str]) -> ConfigEntryChange:
    """Return a change that has passed the leader's checks of the entry alone. Raises `DiscoveryError`."""
    kind, name, fields = generate_any_entry(rng, names)
    op = pick(rng, rng.choice(["upsert"] * 4 + ["delete"]), "upsert-cas", "delete-cas", "other")
    if op.startswith("upsert"):
        name, fields = normalize_config_entry(kind, name, fields)
    return ConfigEntryChange(replace(config_entry(kind, name, op=op, cas=rng.randrange(2)).request, entry=fields))


def generate_catalog_write(rng: random.Random, _names: list[str]) -> c.Register | c.RegisterMany | c.Txn:
    count = rng.randint(1, 3)
    if rng.random() < 0.5:
        return c.Register(generate_registration(rng))
    if rng.random() < 0.3:
        return c.RegisterMany([c.encode_registration(generate_registration(rng)) for _ in range(count)])
    return c.Txn(r.TxnRequest(datacenter="dc1", ops=[generate_operation(rng) for _ in range(count)]))


def generate_jwt(rng: random.Random) -> dict[str, Any]:
    return pick(rng, {}, *({"JWT": {"Providers": [{"Name": name}]}} for name in ("a", "b", "")))


def generate_decision(rng: random.Random) -> dict[str, Any]:
    permission = {"Action": "allow", "HTTP": {"PathPrefix": "/"}, **generate_jwt(rng)}
    return {"Permissions": [permission]} if rng.random() < 0.4 else {"Action": pick(rng, "deny", "allow", "")}


def generate_meta(rng: random.Random) -> dict[str, str]:
    many = [{f"k{number}": "" for number in range(count)} for count in (64, 65)]
    return pick(rng, {}, {"k" * 128: "v" * 512}, {"k" * 129: "v"}, {"k": "v" * 513}, *many)


def generate_intention(rng: random.Random, names: list[str]) -> IntentionChange:
    op = rng.choice(["create", "update", "upsert", "upsert", "delete"])
    fields = {
        "ID": "" if op == "upsert" or (op == "delete" and rng.random() < 0.7) else uuid(rng.randrange(3)),
        "SourceName": pick(rng, rng.choice("aAb"), "", "*", "a*"),
        "DestinationName": pick(rng, rng.choice(names), "", "*"),
        "SourceNS": pick(rng, "", "*", "other"),
        "DestinationNS": pick(rng, "", "*", "o*"),
        "SourceType": pick(rng, "", "other"),
        "SourcePeer": pick(rng, "", "peer"),
        "Description": pick(rng, "", "d" * 512, "d" * 513),
        "Meta": generate_meta(rng),
        **generate_decision(rng),
    }
    return IntentionChange(IntentionRequest(op=op, intention=msgspec.convert(fields, Intention)))


def generate_any_entry(rng: random.Random, names: list[str]) -> tuple[str, str, dict[str, Any]]:
    name = rng.choice(names)
    sources = [{"Name": pick(rng, source, "*", "a*"), **generate_decision(rng)} for source in "ab"[: rng.randint(0, 2)]]
    listener = {"Port": 80, "Protocol": rng.choice(["http", "tcp"]), "Services": [{"Name": pick(rng, name, "*")}]}
    choices: list[tuple[str, str, dict[str, Any]]] = [
        generate_entry(rng, names),
        ("service-intentions", name, {"Sources": sources, "Meta": generate_meta(rng), **generate_jwt(rng)}),
        ("jwt-provider", rng.choice("ab"), {"JSONWebKeySet": {"Local": {"Filename": "keys"}}}),
        ("ingress-gateway", "in", {"Listeners": [listener]}),
        ("terminating-gateway", pick(rng, "out", "in"), {"Services": [{"Name": name}]}),
        ("service-resolver", name, {"Failover": {"*": {"Datacenters": [f"d{each}" for each in range(rng.randint(100, 102))]}}}),
    ]
    return rng.choices(choices, [16, 4, 2, 2, 1, 1])[0]


def generate_ports(rng: random.Random) -> list[m.ServicePort] | None:
    ports = [
        m.ServicePort(
            name=pick(rng, name, " ", "A"), port=pick(rng, 80, 0, 65535, 65536), default=pick(rng, name == "a", True, False)
        )
        for name in "ab"
    ]
    return pick(rng, None, ports, chance=0.2)


def generate_proxy(rng: random.Random) -> m.Proxy:
    upstreams = [
        m.Upstream(
            destination_type=pick(rng, "", "service", "prepared_query", "other"),
            destination_name=pick(rng, f"u{number}", "", "u1"),
            destination_peer=pick(rng, "", "peer"),
            local_bind_port=pick(rng, number, 0, 1),
            local_bind_socket_path=pick(rng, "", "/s"),
            centrally_configured=pick(rng, False, True),
        )
        for number in range(1, rng.randrange(4))
    ]
    paths = [
        m.ExposePath(
            path=pick(rng, f"/{number}", "", "/1", "/1", chance=0.4),
            listener_port=pick(rng, number, 0, 1, 65536),
            protocol=pick(rng, "", "HTTP2", "tcp"),
        )
        for number in range(1, rng.randrange(4))
    ]
    return m.Proxy(
        destination_service_name=pick(rng, "web", " "),
        mode=pick(rng, "", "direct", "other"),
        local_service_ports=pick(rng, None, generate_ports(rng)),
        upstreams=upstreams or None,
        expose=m.Expose(paths=paths or None),
    )


def generate_service(rng: random.Random) -> m.NodeService:
    kind = rng.choice(["", "", "other", *["connect-proxy"] * 5, *GATEWAYS])
    key = pick(rng, "k", "", "a b", "k" * 128, "k" * 129, "consul-x", *["consul-wan-federation"] * 3, chance=0.3)
    many = {f"k{number}": "" for number in range(rng.choice((64, 65)))}
    return m.NodeService(
        kind=kind,
        id=rng.choice(["", "a", "b"]),
        service=pick(rng, "a", ""),
        address=pick(rng, "", "0.0.0.0", "::", "[::]"),
        port=pick(rng, 80, 0, 0, 81, chance=0.3),
        ports=generate_ports(rng),
        socket_path=pick(rng, "", "/s"),
        weights=pick(rng, None, m.Weights(0, 1), m.Weights(65535, 0), m.Weights(1, 65536), m.Weights(1, -1)),
        meta=pick(rng, {key: pick(rng, "1", "v" * 512, "v" * 513)}, many),
        proxy=generate_proxy(rng) if kind == "connect-proxy" or rng.random() < 0.1 else m.Proxy(),
        connect=m.Connect(native=pick(rng, False, True)),
    )


def generate_registration(rng: random.Random) -> r.RegisterRequest:
    # The second id conflicts with the first one, if that is healthy.
    checks = [m.HealthCheck(check_id=m.SERF_CHECK_ID, status=m.PASSING)]
    return r.RegisterRequest(
        datacenter="dc1",
        node="n",
        id=pick(rng, uuid(1), uuid(2)),
        address="10.0.0.1",
        service=generate_service(rng),
        checks=checks,
    )


def generate_operation(rng: random.Random) -> r.TxnOp:
    verb = pick(rng, "set", "cas", "get", "delete", "delete-cas", "other", chance=0.3)
    service = r.TxnOp(service=r.TxnServiceOp(verb, pick(rng, "n", "missing"), generate_service(rng)))
    check = r.TxnOp(check=r.TxnCheckOp("set", m.HealthCheck(node="n", check_id="c", service_id="b")))
    node = r.TxnOp(node=r.TxnNodeOp("delete", m.Node(node="n")))
    return pick(rng, service, check, node, kv_op("set", ""), kv_op("set", "k"), kv_op("delete-tree", ""), chance=0.25)


if __name__ == "__main__":
    record(build_release(sys.argv[1]), EARLIER / sys.argv[2] / FILE_NAME, *sys.argv[3:4])
