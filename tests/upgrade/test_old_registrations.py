"""The frozen rules for registrations, compared with the store of release 0.4.0."""

import json
import random
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar
from unittest.mock import patch

import pytest

from discovery.model import commands as c
from discovery.model import methods
from discovery.model import records as m
from discovery.model import requests as r
from discovery.model.errors import DiscoveryError
from discovery.model.service_rules import GATEWAYS
from discovery.state.old_rules.registrations import FOR_TRANSACTIONS
from discovery.state.store import StateStore
from tests.cluster.agents import Cluster, running
from tests.framework.waiting import until
from tests.server.rig import start_cluster
from tests.state.store_helpers import kv_op, uuid
from tests.support.schema import SCHEMA

from . import apply_catalog
from .releases import CURRENT, Release, stop

T = TypeVar("T")
Write = r.RegisterRequest | r.RegisterManyRequest | r.TxnRequest


def pick(rng: random.Random, usual: T, *others: T, chance: float = 0.07) -> T:
    return rng.choice(others) if rng.random() < chance else usual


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


def generate_write(rng: random.Random) -> Write:
    count = rng.randint(1, 3)
    if rng.random() < 0.4:
        return generate_registration(rng)
    if rng.random() < 0.3:
        return r.RegisterManyRequest(datacenter="dc1", registrations=[generate_registration(rng) for _ in range(count)])
    return r.TxnRequest(datacenter="dc1", ops=[generate_operation(rng) for _ in range(count)])


def to_command(write: Write) -> c.Register | c.RegisterMany | c.Txn:
    if isinstance(write, r.RegisterManyRequest):
        return c.RegisterMany(list(map(c.encode_registration, write.registrations)))
    return c.Register(write) if isinstance(write, r.RegisterRequest) else c.Txn(write)


def require_same_outcomes(release_0_4: Release, commands: list[Any]) -> None:
    block = c.encode_block(commands)
    expected = json.loads(subprocess.check_output([*release_0_4.prefix, sys.executable, apply_catalog.__file__], input=block))
    for command, new, old in zip(commands, apply_catalog.apply(block), expected, strict=True):
        assert new == old, command


@pytest.mark.parametrize("count", [500, pytest.param(20_000, marks=pytest.mark.long)])
def test_old_commands_have_the_outcomes_of_release_0_4(release_0_4: Release, count: int) -> None:
    rng = random.Random(count)
    require_same_outcomes(release_0_4, [to_command(generate_write(rng)) for _ in range(count)])


@pytest.mark.parametrize("count", [400, pytest.param(4000, marks=pytest.mark.long)])
async def test_release_0_4_applies_admitted_commands_alike(tmp_path: Path, release_0_4: Release, count: int) -> None:
    rng, commands = random.Random(count), []
    names: dict[type, Any] = {
        r.RegisterRequest: methods.CATALOG_REGISTER,
        r.RegisterManyRequest: methods.CATALOG_REGISTER_MANY,
        r.TxnRequest: methods.TXN_APPLY,
    }
    async with start_cluster(tmp_path, 1) as cluster:
        leader = await cluster.wait_for_reconciliation()
        replica = leader.server.replica
        # Without its marker, each write is judged as if a rollback were still possible.
        with (
            patch("discovery.server.leader.admission.end_rollback") as end,
            patch.object(replica, "propose", wraps=replica.propose) as propose,
        ):
            for write in (generate_write(rng) for _ in range(count)):
                markers = end.call_count
                propose.reset_mock()
                with suppress(DiscoveryError):
                    await leader.call(names[type(write)], write)
                if end.call_count == markers:
                    commands += [each.args[0] for each in propose.call_args_list if hasattr(each.args[0], "is_admitted")]
    assert end.call_count > 0
    assert len(commands) > count / 5
    assert all(command.is_admitted for command in commands)
    require_same_outcomes(release_0_4, commands)


def test_trial_changes_nothing_wherever_it_stops(monkeypatch: pytest.MonkeyPatch) -> None:
    rng, store, untried = random.Random(0), StateStore(SCHEMA), StateStore(SCHEMA)
    for _ in range(300):
        monkeypatch.setattr("discovery.state.store._MAX_TRIAL_STEPS", rng.randrange(8))
        with suppress(DiscoveryError):
            store.try_catalog_write(to_command(generate_write(rng)), FOR_TRANSACTIONS)
        command = to_command(generate_write(rng))
        store.apply([command])
        untried.apply([command])
        assert list(store.capture().chunks()) == list(untried.capture().chunks())


@pytest.mark.long
def test_agent_syncs_one_path_on_two_ports_after_the_upgrade(tmp_path: Path, release_0_4: Release) -> None:
    paths = "".join(f'{{ path = "/h", local_path_port = 80, listener_port = {port} }},' for port in (21500, 21501))
    proxy = f'proxy {{ destination_service_name = "web", expose {{ paths = [{paths}] }} }}'
    cluster = Cluster(tmp_path, 3, clients=1)
    old, client = cluster.servers[2], cluster.agents[3]
    old.prefix = release_0_4.prefix
    with running(cluster):
        if old.http("GET", "/v1/status/leader").startswith(f"{old.address}:"):
            release_0_4.start(old)
        stop(client)
        client.flags = (*client.flags, f'-hcl=service {{ name = "p", kind = "connect-proxy", port = 1, {proxy} }}')
        CURRENT.start(client)
        client.http("PUT", "/v1/agent/service/register", {"Name": "plain"})
        until(lambda: client.http("GET", "/v1/catalog/service/plain"), "the sync of another service")
        until(lambda: "duplicate paths exposed" in client.log(), "the reason in the log")
        assert client.http("GET", "/v1/catalog/service/p") == []
        CURRENT.start(old)
        until(lambda: old.http("GET", "/v1/catalog/service/p?stale"), "the sync of the proxy", timeout=90)
        stop(old)
        old.prefix = release_0_4.prefix
        old.start()
        assert old.wait() != 0
        assert "command 21 is unknown" in old.log()
