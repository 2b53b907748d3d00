"""A peer that knows its secret, and sends what it likes."""

import gzip
import json
import random
from collections.abc import Iterator
from contextlib import closing, suppress
from typing import Any, Final
from unittest import mock

import pytest
from msgspec.structs import replace

from discovery.base.errors import InvalidRequest
from discovery.features.peering import exporter, importer, status, wire
from discovery.features.peering.schema import EXCHANGE_SECRET_PATH, STREAM_RESOURCES_PATH
from discovery.features.peering.state.imports import Imports
from discovery.features.peering.token import decode_token
from discovery.model import records
from discovery.replication import disk_space
from discovery.storage.disk import Space
from discovery.validation.sizes import MAX_TEXT
from discovery.wire.grpc import MESSAGE_PREFIX, Status
from discovery.wire.health_events import encode_instance
from discovery.wire.http2 import frames
from discovery.wire.protobuf import InvalidMessage
from tests.agents.security.cost.grpc_client import Connection, pack
from tests.framework.agents import BackEnd, current_back_end
from tests.framework.faults import low_memory
from tests.framework.operations.protobuf_fields import Message, encode_message
from tests.framework.plugins.tiers import split_cases
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.waiting import until

from .clusters import Side, create_token, run_sides

NAME: Final = "evil"
META: Final = records.PeerMeta(["api.external"], ["spiffe://evil.consul/ns/default/dc/dc1/svc/api"], "tcp")


@pytest.fixture(scope="module", autouse=True)
def back_end() -> Iterator[BackEnd]:
    """Replace the usual fixture, because the client of these tests works only in virtual time."""
    with run_virtual_agents(0) as virtual:
        yield virtual


class RawCall(Connection):
    """Call of a method of peering at the plain gRPC port."""

    def __init__(self, side: Side, path: str, request: bytes) -> None:
        super().__init__(side.agent, keeps_data=True)
        self.stream = self.open(path, {})
        self.write(request)

    def write(self, message: bytes) -> None:
        self.send(self.stream, pack(message))

    def take(self, seconds: float = 0.1) -> list[bytes]:
        """Let the agent work, and return the messages that have arrived since the last call."""
        self.wait(seconds)
        data, messages = self.data[self.stream], []
        while len(data) >= MESSAGE_PREFIX.size and len(data) >= (
            end := MESSAGE_PREFIX.size + MESSAGE_PREFIX.unpack_from(data)[1]
        ):
            messages.append(bytes(data[MESSAGE_PREFIX.size : end]))
            del data[:end]
        return messages

    def wait_for_end(self) -> Status:
        self.wait(0.2)
        return self.results[self.stream][0]

    def set_window(self, size: int) -> None:
        self._write(frames.encode_frame(frames.SETTINGS, 0, 0, frames.SETTING.pack(frames.INITIAL_WINDOW_SIZE, size)))


class Peer(RawCall):
    """Stream of a dialer."""

    def __init__(self, side: Side, opening: wire.Open) -> None:
        super().__init__(side, STREAM_RESOURCES_PATH, wire.encode(opening))
        self.opening = opening
        self.take()

    def offer(self, type_url: str, name: str, content: bytes | None) -> str:
        """Send a resource, and return the error in its acknowledgement."""
        self.write(wire.encode(wire.Response(type_url, name, content, "1")))
        replies = until(lambda: [each for each in map(wire.decode, self.take(0.01)) if isinstance(each, wire.Request)], "a reply")
        return replies[0].error[1] if replies[0].error else ""

    def offer_list(self, *names: str) -> str:
        return self.offer(wire.SERVICE_LIST, "exported-service-list", wire.encode_list(names))

    def offer_service(self, name: str, *instances: records.CheckServiceNode) -> str:
        return self.offer(wire.SERVICE, name, encode_service(*instances))

    def take_responses(self, seconds: float = 0.5) -> list[wire.Response]:
        return [each for each in map(wire.decode, self.take(seconds)) if isinstance(each, wire.Response)]


def build(name: str, node: str = "n1", health: str = "passing", **fields: Any) -> records.CheckServiceNode:
    service = replace(records.NodeService(id=name, service=name, port=80), **fields)
    return records.CheckServiceNode(records.Node(node=node, address="10.6.6.6"), service, [records.HealthCheck(status=health)])


def build_proxy(destination: str = "api", meta: records.PeerMeta | None = META) -> records.CheckServiceNode:
    proxy, connect = records.Proxy(destination_service_name=destination), records.Connect(peer_meta=meta)
    return build("api-sidecar-proxy", kind="connect-proxy", proxy=proxy, connect=connect)


def encode_service(*instances: records.CheckServiceNode) -> bytes:
    return wire.encode_list([encode_instance(each) for each in instances])


def read_local(side: Side) -> list[Any]:
    return [side.http("GET", path) for path in ("catalog/nodes", "health/service/api", "catalog/services", "health/state/any")]


def read_last_index(side: Side) -> int:
    """Return the index of a new write."""
    side.http("PUT", "kv/index", str(current_back_end().now()).encode())
    return int(side.http("GET", "kv/index")[0]["ModifyIndex"])


@pytest.fixture(scope="module")
def side(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Side]:
    with run_sides(tmp_path_factory.mktemp("hostile"), "west", has_limit_file=True, flags=["-grpc-port=8502"]) as (side,):
        side.register("api")
        yield side


@pytest.fixture
def peer(side: Side) -> Iterator[Peer]:
    """Yield the stream of a new peering. It must leave the local catalog unchanged."""
    local, token = read_local(side), decode_token(create_token(side, NAME))
    request = wire.encode_exchange_request(token.peer_id, token.establishment_secret)
    with closing(RawCall(side, EXCHANGE_SECRET_PATH, request)) as call:
        (reply,) = until(call.take, "the stream secret")
    with closing(Peer(side, wire.Open(token.peer_id, wire.decode_exchange_reply(reply), "dc9"))) as peer:
        peer.write(wire.encode(wire.Heartbeat()))
        assert peer.offer_list("api") == ""
        yield peer
    side.http("DELETE", f"peering/{NAME}")
    side.export(NAME)
    assert read_local(side) == local
    assert peer.opening.secret not in side.agent.log()


def wait_for_error(side: Side, text: str) -> None:
    until(lambda: text in side.read_peering(NAME).get("Error", ""), f"the peering to report {text!r}")


def test_stream_needs_the_secret_and_replaces_the_previous_one(side: Side, peer: Peer) -> None:
    peer_id = peer.opening.peer_id
    for path, request, expected in [
        (EXCHANGE_SECRET_PATH, wire.encode_exchange_request(peer_id, ""), Status.PERMISSION_DENIED),
        (EXCHANGE_SECRET_PATH, wire.encode_exchange_request(peer_id, peer.opening.secret), Status.PERMISSION_DENIED),
        (EXCHANGE_SECRET_PATH, b"\xff", Status.INVALID_ARGUMENT),
        (STREAM_RESOURCES_PATH, wire.encode(wire.Open(peer_id, "")), Status.PERMISSION_DENIED),
        (STREAM_RESOURCES_PATH, wire.encode(wire.Open(peer_id, "ä")), Status.PERMISSION_DENIED),
        (STREAM_RESOURCES_PATH, wire.encode(wire.Open("other", peer.opening.secret)), Status.INVALID_ARGUMENT),
        (STREAM_RESOURCES_PATH, wire.encode(wire.Terminated()), Status.INVALID_ARGUMENT),
    ]:
        with closing(RawCall(side, path, request)) as call:
            assert (call.wait_for_end(), call.take()) == (expected, [])
    assert peer.offer_service("api", build("api")) == ""
    with closing(Peer(side, peer.opening)) as second:
        assert peer.wait_for_end() is Status.UNAVAILABLE
        assert second.offer_service("api", build("api", health="maintenance")) == ""
        assert side.read_health(NAME, "api") == {"n1": "critical"}
        peering = side.read_peering(NAME)
        assert (peering["State"], peering["Remote"]["Datacenter"]) == ("ACTIVE", "dc9")
        second.write(wire.encode(wire.Terminated()))
        assert second.wait_for_end() is Status.OK
    assert (side.read_peering(NAME)["State"], side.read_health(NAME, "api")) == ("TERMINATED", {})


def test_invalid_instances_are_left_out_and_the_others_stay_current(side: Side, peer: Peer) -> None:
    invalid = [
        build("db"), build("api", ""), build("api", id=""), build("api", port=-1), build("api", address="0.0.0.0"),
        build("api", kind="mesh-gateway"), build("api", tags=["a" * 5000]), build("api", tags=["a"] * 600),
        build("api", weights=records.Weights(2**40, 1)), build("api", kind="connect-proxy"),
        build("api", ports=[records.ServicePort("http", -1, True)]),
    ]  # fmt: skip
    for number, instance in enumerate(invalid):
        assert "left out" in peer.offer_service("api", instance, build("api", f"good{number}"))
        assert side.read_health(NAME, "api") == {f"good{number}": "passing"}
    wait_for_error(side, "left out")
    for proxy in (build_proxy("db"), build_proxy(meta=None), build_proxy(meta=replace(META, sni=["a\0"]))):
        assert "left out" in peer.offer_service("api-sidecar-proxy", proxy)
    assert "not in the list" in peer.offer_service("db", build("db"))
    assert list(side.http("GET", f"catalog/services?peer={NAME}")) == ["api"]


def test_service_with_too_many_instances_stays_current(side: Side, peer: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wire, "MAX_INSTANCES", 2)
    assert peer.offer_service("api", build("api")) == ""
    assert "at most 2" in peer.offer_service("api", *(build("api", f"n{number}", "critical") for number in (1, 2, 3)))
    assert side.read_health(NAME, "api") == {"n1": "critical", "n2": "critical"}


def test_work_on_a_message_is_bounded_or_done_in_steps() -> None:
    assert len(list(importer.read_names(wire.encode_list([str(number) for number in range(100)])))) == 100
    response = wire.decode(wire.encode(wire.Response(wire.SERVICE, "€" * 100_000, b"")))
    assert isinstance(response, wire.Response)
    assert MAX_TEXT + len("-sidecar-proxy") < len(response.resource_id) < 20_000
    with pytest.raises(InvalidMessage, match="too many fields"):
        wire.decode_instance(encode_message({3: [b"\x78\0" * 500] * 20}))
    with pytest.raises(InvalidMessage, match="too many fields"):
        list(wire.split_list(b"\x78\0" * 100))


def test_list_is_split_like_any_other_message() -> None:
    rng, valid = random.Random(0), 0
    for _ in range(2000):
        fields = [b"\n\0", b"\n\3api", b"\x10\x81\1", b"\x12\1x", b"\x19" + bytes(8), b"\x1d" + bytes(4)]
        data = mutate(rng, b"".join(rng.choices(fields, k=3)))
        try:
            expected = Message(data).get_repeated(1)
        except InvalidMessage:
            with pytest.raises(InvalidMessage):
                list(wire.split_list(data))
        else:
            assert list(wire.split_list(data)) == list(expected)
            valid += 1
    assert 0 < valid < 2000


def test_local_service_cannot_have_the_fields_of_an_imported_sidecar(side: Side) -> None:
    service = {"Service": "local", "Connect": {"PeerMeta": {"SNI": ["api.external"]}}}
    code, _, text = side.agent.status_of("PUT", "/v1/catalog/register", {"Node": "n1", "Address": "10.0.0.1", "Service": service})
    assert (code, b"Connect.PeerMeta" in text) == (400, True)


@pytest.mark.parametrize("position", range(4))
def test_listed_service_has_the_sidecar_that_was_sent_at_any_time(side: Side, peer: Peer, position: int) -> None:
    for number, names in enumerate((["db"], ["db", "web"], ["api"], [], ["web"], ["api"])):
        assert peer.offer_list(*names) == ""
        if number == position:
            assert peer.offer_service("api-sidecar-proxy", build_proxy()) == ""
        peer.take()
        expected = {"n1": "passing"} if names == ["api"] and number >= position else {}
        assert side.read_health(NAME, "api-sidecar-proxy") == expected
        assert "Error" not in side.read_peering(NAME)
    assert peer.offer_list() + peer.offer_service("api-sidecar-proxy") + peer.offer_list("api") == ""
    peer.take()
    assert side.read_health(NAME, "api-sidecar-proxy") == {}


def test_unlisted_sidecars_displace_only_older_ones(side: Side, peer: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(importer, "MAX_KEPT_BYTES", 3000)
    assert peer.offer_list("db") + peer.offer_service("api-sidecar-proxy", build_proxy()) == ""
    for number in range(5):
        assert peer.offer_service(f"{number}-sidecar-proxy", build_proxy()) == ""
    assert peer.offer_service("db", build("db", tags=["a" * 4000])) + peer.offer_list("api", "db") == ""
    peer.take()
    assert (side.read_health(NAME, "db"), side.read_health(NAME, "api-sidecar-proxy")) == ({"n1": "passing"}, {})


def test_lists_bundles_and_addresses_are_checked_before_the_log(side: Side, peer: Peer) -> None:
    roots = side.http("GET", "connect/ca/roots")
    root, index = roots["Roots"][0]["RootCert"], read_last_index(side)
    assert "same trust domain" in peer.offer(
        wire.TRUST_BUNDLE, "roots", wire.encode_trust_bundle(roots["TrustDomain"].upper(), [root])
    )
    for domain, pems in [
        ("a/b.consul", [root]),
        ("", [root]),
        ("a.consul", []),
        ("a.consul", [root, "x"]),
        ("a.consul", [root] * 33),
    ]:
        assert peer.offer(wire.TRUST_BUNDLE, "roots", wire.encode_trust_bundle(domain, pems))
    assert peer.offer(wire.SERVER_ADDRESSES, "server-addrs", wire.encode_list(["10.0.0.1:1"]))
    assert peer.offer_list(*map(str, range(importer.MAX_SERVICES + 1)))
    assert peer.offer(wire.SERVICE, "api", None)
    # The reason of the rejections may have been written.
    assert read_last_index(side) <= index + 2
    broken = f"{root}-----BEGIN X509 CRL-----\nAAAA\n-----END X509 CRL-----\n"
    assert peer.offer(wire.TRUST_BUNDLE, "roots", wire.encode_trust_bundle("a.consul", [broken])) == ""
    peering = side.read_peering(NAME)
    assert (peering["PeerCAPems"], peering["StreamStatus"]["ImportedServices"]) == ([root], ["api"])


def test_invalid_names_are_left_out_and_the_rest_of_the_list_applies(side: Side, peer: Peer) -> None:
    assert peer.offer_service("api", build("api")) == ""
    for number, name in enumerate(["", "*", "a" * 5000]):
        assert "left out" in peer.offer_list(name, f"db{number}")
        assert side.read_peering(NAME)["StreamStatus"]["ImportedServices"] == [f"db{number}"]
        assert side.read_health(NAME, "api") == {}


def test_unchanged_data_is_not_written(side: Side, peer: Peer) -> None:
    bundle = wire.encode_trust_bundle("a.consul", [side.http("GET", "connect/ca/roots")["Roots"][0]["RootCert"]])
    indexes = []
    for _ in range(2):
        assert peer.offer_list("api") + peer.offer(wire.TRUST_BUNDLE, "roots", bundle) == ""
        assert peer.offer_service("api", build("api", tags=["a"])) + peer.offer_service("api-sidecar-proxy", build_proxy()) == ""
        indexes.append(read_last_index(side))
    assert indexes[1] == indexes[0] + 1


def test_known_instances_stay_current_at_the_limit_of_bytes(side: Side, peer: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(importer, "MAX_PEER_BYTES", 8000)
    assert peer.offer_service("api", build("api")) == ""
    many = [build("api", f"n{number}", "critical") for number in range(10)]
    assert "at most 8000 bytes" in peer.offer_service("api", *many)
    assert side.read_health(NAME, "api") == {"n1": "critical"}
    wait_for_error(side, "at most 8000 bytes")
    assert peer.offer_service("api", build("api", health="warning", tags=["a" * 3000]))
    assert side.read_health(NAME, "api") == {"n1": "warning"}
    assert peer.offer_service("api", build("api", port=81, tags=["a" * 3000]))
    assert side.read_health(NAME, "api") == {}
    assert peer.offer_service("api", build("api")) == ""
    until(lambda: "Error" not in side.read_peering(NAME), "the error to end")


def test_known_instances_stay_current_while_disk_space_is_low(side: Side, peer: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    assert peer.offer_service("api", build("api")) == ""
    instances = build("api", health="critical"), build("api", "n2")
    with monkeypatch.context() as patch:
        patch.setattr(disk_space, "measure_space", lambda _directory: Space(2**20, 2**40))
        until(lambda: "disk space is low" in side.agent.log(), "the low space to be noticed")
        peer.write(wire.encode(wire.Response(wire.SERVICE, "api", encode_service(*instances), "1")))
        peer.take(1)
        assert side.read_health(NAME, "api") == {"n1": "critical"}
        wait_for_error(side, "too little disk space")
    until(lambda: "disk space is sufficient again" in side.agent.log(), "the space to be sufficient")
    until(lambda: side.read_health(NAME, "api") == {"n1": "critical", "n2": "passing"}, "the postponed instance")
    until(lambda: "Error" not in side.read_peering(NAME), "the error to end")


def test_imports_do_not_grow_while_memory_is_low(side: Side, peer: Peer) -> None:
    rng = random.Random(0)
    assert peer.offer_service("api", *(build("api", f"n{number}", tags=["a" * 100]) for number in range(8))) == ""
    charges: list[int] = []
    replace_service = Imports.replace_service

    def record_charge(imports: Imports, name: str, instances: list[records.CheckServiceNode]) -> Iterator[None]:
        charges.append(imports.size_bytes)
        yield from replace_service(imports, name, instances)
        charges.append(imports.size_bytes)

    def build_random(node: str, health: str) -> records.CheckServiceNode:
        instance = build("api", node, health, tags=["a" * rng.randrange(300)])
        return replace(instance, node=replace(instance.node, meta={"a": "a" * rng.randrange(50)} if rng.random() < 0.3 else None))

    health = side.read_health(NAME, "api")
    low_memory.set_level(72, side.agent)
    try:
        with mock.patch.object(Imports, "replace_service", record_charge):
            for _ in range(30):
                nodes = {*(node for node in health if rng.random() < 0.98), f"n{rng.randrange(20)}"}
                sent = {node: rng.choice(["passing", "warning", "critical"]) for node in sorted(nodes)}
                peer.offer_service("api", *map(build_random, sent, sent.values()))
                known, health = sent.keys() & health.keys(), side.read_health(NAME, "api")
                assert known <= health.keys()
                assert health.items() <= sent.items()
        assert len(charges) > 20
        assert charges == sorted(charges, reverse=True)
        assert "low on memory" in peer.offer_service("api", *(build("api", f"new{number}") for number in range(30)))
        assert 0 < len(side.read_health(NAME, "api")) < 30
    finally:
        low_memory.set_level(10, side.agent)
    until(lambda: len(side.read_health(NAME, "api")) == 30, "the postponed instances")
    until(lambda: "Error" not in side.read_peering(NAME), "the error to end")


def build_on_node(name: str, size: int, address: str = "10.6.6.6", **fields: Any) -> records.CheckServiceNode:
    node = records.Node(node="n1", address=address, meta={str(key): "a" * 1000 for key in range(size)} or None)
    return replace(build(name, **fields), node=node)


@pytest.mark.parametrize("seed", split_cases(short=[0], long=range(1, 4)))
def test_reply_is_about_as_large_as_the_messages_and_shared_nodes_converge(side: Side, peer: Peer, seed: int) -> None:
    rng, names, limits = random.Random(seed), ["a", "b", "c"], {}
    assert peer.offer_list(*names) == ""

    def read(name: str) -> Any:
        return side.http("GET", f"health/service/{name}?peer={NAME}")

    for name in rng.choices(names, k=30):
        sizes = rng.choices([0, 0, 2, 5, 30], k=rng.randint(1, 2))
        sent = [build_on_node(name, rng.choice(sizes), id=f"{name}{number}") for number in range(rng.randrange(8))]
        peer.offer_service(name, *sent)
        limits[name] = 2 * len(encode_service(*sent)) + 1500 * len(sent) + 2
        assert all(len(json.dumps(read(each))) <= limit for each, limit in limits.items())
    for size, address in ((0, "10.0.0.1"), (40, "10.0.0.1"), (0, "10.0.0.2"), (50, "10.0.0.3")):
        for name in names:
            peer.offer_service(name, build_on_node(name, size, address))
        peer.take(10)
        nodes = [each["Node"] for name in names for each in read(name)]
        assert [(node["Address"], len(node["Meta"] or ())) for node in nodes] == [(address, size)] * 3
        until(lambda: "Error" not in side.read_peering(NAME), "the error to end")


@pytest.mark.parametrize("memory_level", [10, 72])
def test_instances_follow_the_address_of_their_node_while_its_metadata_waits(side: Side, peer: Peer, memory_level: int) -> None:
    names = ["a", "b", "c"]
    assert peer.offer_list(*names) == ""
    for name in names:
        assert peer.offer_service(name, build_on_node(name, 0, "10.0.0.1")) == ""
    low_memory.set_level(memory_level, side.agent)
    try:
        for name in names:
            peer.offer_service(name, build_on_node(name, 2, "10.0.0.2"))
            assert [each["Address"] for each in side.http("GET", f"catalog/service/{name}?peer={NAME}")] == ["10.0.0.2"]
    finally:
        low_memory.set_level(10, side.agent)
    until(lambda: side.http("GET", f"catalog/nodes?peer={NAME}")[0]["Meta"], "the metadata")
    until(lambda: "Error" not in side.read_peering(NAME), "the error to end")


def test_repeated_message_restores_a_node_that_another_service_has_changed(side: Side, peer: Peer) -> None:
    assert peer.offer_list("api", "db") == ""
    for name, address in (("api", "10.0.0.1"), ("db", "10.0.0.2"), ("api", "10.0.0.1")):
        assert peer.offer_service(name, build_on_node(name, 0, address)) == ""
        assert side.http("GET", f"catalog/nodes?peer={NAME}")[0]["Address"] == address


def test_only_changed_instances_are_decoded(side: Side, peer: Peer) -> None:
    instances = [build("api", f"n{number}") for number in range(20, 0, -1)]
    assert peer.offer_service("api", *instances) == ""
    with mock.patch.object(wire, "decode_instance", wraps=wire.decode_instance) as decode:
        assert peer.offer_service("api", build("api", "n20", "critical"), *instances[2:]) == ""
    assert decode.call_count == 1
    assert side.read_health(NAME, "api") == {"n20": "critical"} | {each.node.node: "passing" for each in instances[2:]}


def test_busy_service_does_not_delay_the_others(side: Side, peer: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each change of `api` costs about 10 s of the peer's budget."""
    assert peer.offer_list("api", "db") == ""
    monkeypatch.setattr(status, "BYTES_PER_SECOND", 10_000)
    for port in range(1, 61):
        content = encode_service(build("api", port=port, meta={str(key): "a" * 4000 for key in range(12)}))
        peer.write(wire.encode(wire.Response(wire.SERVICE, "api", content, "1")))
        peer.write(wire.encode(wire.Response(wire.SERVICE, "db", encode_service(build("db", port=port)), "1")))
        peer.take(1)
        assert side.http("GET", f"health/service/db?peer={NAME}")[0]["Service"]["Port"] >= port - 2
    until(lambda: side.http("GET", f"health/service/api?peer={NAME}")[0]["Service"]["Port"] == 60, "the last change", 60)


@pytest.mark.parametrize("newer_id", ["db", "api"], ids=["node", "instance"])
def test_delayed_message_does_not_undo_a_later_one(
    side: Side, peer: Peer, monkeypatch: pytest.MonkeyPatch, newer_id: str
) -> None:
    """`db` overtakes `api`, and changes their node or takes over its instance."""
    assert peer.offer_list("api", "db") == ""
    with monkeypatch.context() as patch:
        patch.setattr(status, "WRITES_PER_SECOND", 1 / 15)
        assert peer.offer_service("api", build_on_node("api", 0, "10.0.0.1")) == ""
    delayed = encode_service(build_on_node("api", 0, "10.0.0.1", health="critical"))
    peer.write(wire.encode(wire.Response(wire.SERVICE, "api", delayed, "1")))
    assert peer.offer_service("db", build_on_node("db", 0, "10.0.0.2", id=newer_id)) == ""
    assert "critical" not in side.read_health(NAME, "api").values()
    peer.take(40)
    assert side.read_health(NAME, "api") == ({"n1": "critical"} if newer_id == "db" else {})
    assert peer.offer_service("api") == ""
    assert [each["Address"] for each in side.http("GET", f"catalog/service/db?peer={NAME}")] == ["10.0.0.2"]


def test_node_grows_if_the_last_of_its_services_was_overtaken(side: Side, peer: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    assert peer.offer_list("api", "db") + peer.offer_service("db", build_on_node("db", 0)) == ""
    with monkeypatch.context() as patch:
        patch.setattr(status, "WRITES_PER_SECOND", 1 / 15)
        assert peer.offer_service("api", build_on_node("api", 0)) == ""
    peer.write(wire.encode(wire.Response(wire.SERVICE, "api", encode_service(build_on_node("api", 2)), "1")))
    assert "left out" in peer.offer_service("db", build_on_node("db", 2))
    until(lambda: side.http("GET", f"catalog/nodes?peer={NAME}")[0]["Meta"], "the metadata", 60)


def test_flood_of_changes_is_delayed_and_reported(side: Side, peer: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    names = [f"s{number}" for number in range(60)]
    assert peer.offer_list(*names) == ""
    peer.take(1)
    monkeypatch.setattr(status, "WRITES_PER_SECOND", 1)
    index = read_last_index(side)
    for name in names:
        peer.write(wire.encode(wire.Response(wire.SERVICE, name, encode_service(build(name)), "1")))
    peer.take(5)
    assert read_last_index(side) - index <= status.BURST_SECONDS + 5 + 3
    wait_for_error(side, "updates are delayed")
    until(lambda: side.read_health(NAME, names[-1]), "the last change", 60)


@pytest.mark.parametrize("change", ["names", "node"])
def test_small_message_is_charged_for_all_rows_that_it_changes(
    side: Side, peer: Peer, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    """A new name gets a virtual IP, and a change of a node visits all its instances."""
    assert peer.offer_list("api", "db") + peer.offer_service("db", *(build("db", id=str(each)) for each in range(20))) == ""
    monkeypatch.setattr(status, "ROWS_PER_SECOND", 4)
    started = current_back_end().now()
    for number in range(10):
        if change == "names":
            assert peer.offer_list(*(f"{number}-{each}" for each in range(10))) == ""
        else:
            instance = build("api")
            assert peer.offer_service("api", replace(instance, node=replace(instance.node, address=f"10.0.0.{number}"))) == ""
    assert current_back_end().now() - started > 10


def test_large_removal_takes_several_log_entries(side: Side, peer: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    """All reads wait while a server applies an entry."""
    monkeypatch.setattr(importer, "MAX_REMOVALS", 4)
    names = [f"s{number}" for number in range(8)]
    assert peer.offer_list(*names) == ""
    for name in names:
        assert peer.offer_service(name, build(name), build(name, "n2")) == ""

    def count_entries() -> int:
        return int(side.http("GET", "agent/self")["Stats"]["raft"]["last_log_index"])

    peer.take(1)
    before = count_entries()
    assert peer.offer_list("s3") == ""
    assert count_entries() - before >= 4
    assert list(side.http("GET", f"catalog/services?peer={NAME}")) == ["s3"]


def test_failed_removal_is_reported_to_the_peer(peer: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    assert peer.offer_list("api", "db") + peer.offer_service("api", build("api")) + peer.offer_service("db", build("db")) == ""
    replace_service = Imports.replace_service
    failures = [InvalidRequest("the removal failed")]

    def fail_once(*arguments: Any) -> Any:
        if failures:
            raise failures.pop()
        return replace_service(*arguments)

    monkeypatch.setattr(importer, "MAX_REMOVALS", 1)
    monkeypatch.setattr(Imports, "replace_service", fail_once)
    assert peer.offer_list() == "the removal failed"


def test_former_names_leave_nothing_in_a_snapshot(side: Side, peer: Peer) -> None:
    assert peer.offer_list("former") + peer.offer_service("former", build("former", "former-node")) == ""
    until(lambda: side.agent.dns(f"former.virtual.{NAME}.peer.consul").rr, "the virtual IP")
    assert peer.offer_list("api") == ""
    until(lambda: b"former" not in gzip.decompress(side.agent.exchange("GET", "/v1/snapshot")[2]), "the name to vanish", 10)


def test_service_is_sent_again_if_another_one_may_have_carried_an_old_state_of_its_node(side: Side, peer: Peer) -> None:
    side.register("small", "shared")
    side.export(NAME, "big", "small")
    peer.write(wire.encode(wire.Request(wire.SERVICE)))
    peer.take_responses()
    peer.set_window(0)
    for port in range(1, 6):
        side.register("big", "shared", Port=port, Tags=[f"{number:04000}" for number in range(30)])
        peer.wait()
    for address in ("10.0.0.2", "10.0.0.1"):
        side.register("small", "shared", address)
    peer.set_window(frames.MAX_31_BITS)
    responses = peer.take_responses() + peer.take_responses()
    side.http("PUT", "catalog/deregister", {"Node": "shared"})
    assert "small" in [each.resource_id for each in responses]


def test_end_of_an_export_withdraws_its_sidecar(side: Side, peer: Peer) -> None:
    """The importer would otherwise store the outdated sidecar and its node when the service is listed again."""
    side.register("gateway", "mesh", Kind="mesh-gateway")
    side.register("native", "mesh", Connect={"Native": True})
    side.export(NAME, "native")
    peer.write(wire.encode(wire.Request(wire.SERVICE)))
    latest = {each.resource_id: each.content for each in peer.take_responses()}
    assert latest["native-sidecar-proxy"]
    side.export(NAME)
    latest |= {each.resource_id: each.content for each in peer.take_responses()}
    side.http("PUT", "catalog/deregister", {"Node": "mesh"})
    assert latest["native-sidecar-proxy"] == b""


def test_slow_reader_gets_the_latest_state_and_nothing_that_is_no_longer_exported(side: Side, peer: Peer) -> None:
    side.export(NAME, "big", "secret")
    for type_url in (wire.SERVICE, wire.SERVICE_LIST):
        peer.write(wire.encode(wire.Request(type_url)))
    assert peer.take_responses()[0].content == wire.encode_list(["big", "secret"])
    peer.set_window(0)
    for port in range(1, 21):
        side.register("big", "large", Port=port, Tags=[f"{number:04000}" for number in range(30)])
        peer.wait()
    side.register("secret", "large")
    peer.wait()
    side.export(NAME, "big")
    peer.set_window(frames.MAX_31_BITS)
    responses = peer.take_responses() + peer.take_responses()
    assert "secret" not in [each.resource_id for each in responses]
    updates = [each for each in responses if each.resource_id == "big"]
    assert len(updates) <= 5
    assert wire.decode_instance(next(wire.split_list(updates[-1].content or b""))).service.port == 20

    peer.write(wire.encode(wire.Request(wire.SERVICE, updates[-1].nonce, error=(8, "full\n"))))
    wait_for_error(side, "the peer rejects 'big': full")
    assert [each.content for each in peer.take_responses(exporter.RETRY_SECONDS + 3)] == [updates[-1].content]
    side.http("PUT", "catalog/deregister", {"Node": "large"})


def mutate(rng: random.Random, data: bytes) -> bytes:
    changed = bytearray(data)
    for _ in range(rng.randrange(3)):
        position = rng.randrange(len(changed) + 1)
        changed[position : position + rng.choice((0, 1, 1, 1, 8))] = rng.choice(
            (rng.randbytes(1), b"\0", b"A", b"\xff" * 9 + b"\1")
        )
    return bytes(changed)


def generate_message(rng: random.Random, root: str) -> bytes:
    names = ["api", "API", "db", "consul", "api-sidecar-proxy", "", "*", "ä\n"]
    name = rng.choice(names[:2] + names)
    instances = [build_proxy()] if rng.random() < 0.2 else []
    for _ in range(rng.randrange(4)):
        each = build(
            rng.choice([name, name, *names[:3]]), rng.choice(["n1", "N1", "s1", ""]), id=rng.choice(names), meta={"a": name}
        )
        node = replace(each.node, id=rng.choice(["", "x", "0d6e3a52-91c4-4f0b-8a77-5b2e9c1d4f38"]))
        instances.append(replace(each, node=node, checks=each.checks * rng.randrange(3)))
    type_url, content = rng.choice([
        *[(wire.SERVICE, wire.encode_list([mutate(rng, encode_instance(each)) for each in instances]))] * 6,
        (wire.SERVICE_LIST, mutate(rng, wire.encode_list(rng.sample(names[:5], 3)))),
        (wire.TRUST_BUNDLE, mutate(rng, wire.encode_trust_bundle("a.consul", [root]))),
        (rng.choice([*wire.TYPE_URLS, "other"]), rng.randbytes(rng.randrange(9))),
    ])  # fmt: skip
    request = wire.Request(type_url, f"{rng.randrange(4):08x}", error=rng.choice([None, (99, "\0")]))
    message = wire.encode(request if rng.random() < 0.1 else wire.Response(type_url, name, content, "1"))
    # A message that cannot be decoded ends the stream, and so does a termination.
    with suppress(InvalidMessage):
        if rng.random() < 0.2 and not isinstance(wire.decode(changed := mutate(rng, message)), wire.Terminated):
            return changed
    return message


@pytest.mark.parametrize("seed", split_cases(short=[0], long=range(1, 10)))
def test_generated_messages_change_only_the_listed_services_of_the_peer(side: Side, peer: Peer, seed: int) -> None:
    rng, root = random.Random(seed), side.http("GET", "connect/ca/roots")["Roots"][0]["RootCert"]
    imported = 0
    for _ in range(20):
        for _ in range(15):
            peer.write(generate_message(rng, root))
        peer.take()
        listed = side.read_peering(NAME)["StreamStatus"]["ImportedServices"] or ()
        stored = {name.lower() for name in side.http("GET", f"catalog/services?peer={NAME}")}
        assert stored <= {name.lower() + suffix for name in listed for suffix in ("", "-sidecar-proxy")}
        imported += len(stored)
    assert imported
    assert peer.stream not in peer.results
    side.http("PUT", "snapshot", side.agent.exchange("GET", "/v1/snapshot")[2])
    assert peer.wait_for_end() is Status.FAILED_PRECONDITION
    assert "Traceback" not in side.agent.log()
