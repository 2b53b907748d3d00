"""Callers that fill the memory of servers, always with new names, until the servers reject them."""

import http.client
import itertools
import json
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from typing import Any, Final

from envoy.service.discovery.v3.discovery_pb2 import DeltaDiscoveryRequest

from discovery.features.mesh.agent import XDS_PATH
from discovery.features.mesh.xds.messages import TYPES
from discovery.features.peering import wire
from discovery.features.peering.schema import EXCHANGE_SECRET_PATH, STREAM_RESOURCES_PATH
from discovery.features.peering.token import decode_token
from discovery.model.records import CheckServiceNode, Node, NodeService
from discovery.wire.grpc import Status
from discovery.wire.health_events import encode_instance
from tests.agents.security.cost.grpc_client import Connection, pack, take_messages
from tests.features.login.providers import Signer
from tests.features.mesh.xds.dataplanes import NODE, register_sidecar
from tests.framework.agents import HTTP_PORT, Agent, Cluster, background
from tests.framework.features.mesh.envoy import MANAGEMENT_TOKEN, Mesh
from tests.framework.waiting import until

Request = tuple[str, str, object]
"""Method, path below `/v1/`, and body."""

_CONNECTIONS: Final = 32
_WIDE: Final = "\N{WATER WAVE}"
"""Character that makes Python store each character of its string in four bytes."""
_UMLAUT: Final = "ä"
"""Character whose string triples in size when Python attaches a copy in UTF-8."""

_numbers = itertools.count()


def create_name(length: int = 0) -> str:
    return f"Flood-{next(_numbers):07}".ljust(length, "x")


def send(agent: Agent, requests: Iterable[Request], on_reply: Callable[[Any], object] = id) -> bool:
    """Send requests on many connections, and stop at the first rejection for low memory. Return whether all have succeeded."""
    remaining = iter(requests)
    lock = threading.Lock()
    stopped = threading.Event()

    def take() -> Request | None:
        with lock:
            return None if stopped.is_set() else next(remaining, None)

    def work(_number: int) -> None:
        with closing(http.client.HTTPConnection(agent.address, HTTP_PORT, timeout=60)) as connection:
            for method, path, body in iter(take, None):
                data = body if isinstance(body, bytes | None) else json.dumps(body).encode()
                headers = {} if path == "acl/login" else {"X-Consul-Token": MANAGEMENT_TOKEN}
                connection.request(method, f"/v1/{path}", data, headers)
                response = connection.getresponse()
                reply = response.read()
                if response.status == 200:
                    on_reply(json.loads(reply))
                    continue
                stopped.set()
                # Many large writes at once can also exceed the budget for requests.
                reason = {503: b"not enough memory for new data", 429: b"too many requests in flight"}[response.status]
                assert reason in reply

    with background(_CONNECTIONS) as executor:
        list(executor.map(work, range(_CONNECTIONS)))
    return not stopped.is_set()


class Flood(ABC):
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.api = Mesh(cluster.clients[0]).api

    @abstractmethod
    def add(self) -> bool:
        """Add a little, and return whether the servers have accepted it."""

    @abstractmethod
    def fill(self) -> None:
        """Add as fast as possible, until the servers reject that with their retryable error."""

    @abstractmethod
    def clean(self) -> None:
        """Delete everything that was added."""


class WriteFlood(Flood):
    @abstractmethod
    def create_request(self) -> Request: ...

    def record(self, reply: Any) -> None:
        """Remember what `clean` needs of a reply."""

    def choose_server(self) -> Agent:
        return self.cluster.leader()

    def add(self) -> bool:
        return send(self.choose_server(), [self.create_request()], self.record)

    def fill(self) -> None:
        # The memory of the requests themselves can cause a rejection before the data has reached the mark.
        while not send(self.choose_server(), iter(self.create_request, None), self.record) and self._is_below_marks():
            pass

    def _is_below_marks(self) -> bool:
        """Return whether the servers still accept writes that arrive one by one."""
        return all(self.add() for _ in range(8))


class LargeValues(WriteFlood):
    """The fastest way to fill memory."""

    def create_request(self) -> Request:
        return "PUT", f"kv/{create_name()}", bytes(500_000)

    def clean(self) -> None:
        assert self.api("DELETE", "kv/Flood-?recurse")


class ForwardedValues(LargeValues):
    """Large values that a follower must hold until the leader has replied."""

    def choose_server(self) -> Agent:
        return self.cluster.followers()[0]


class SmallKeys(LargeValues):
    """Rows with the highest overhead."""

    def create_request(self) -> Request:
        return "PUT", "txn", [{"KV": {"Verb": "set", "Key": create_name()}} for _ in range(128)]


class LongKeys(LargeValues):
    """Rows whose tombstones are as large as they are."""

    def create_request(self) -> Request:
        return "PUT", "txn", [{"KV": {"Verb": "set", "Key": create_name() + _UMLAUT * 10_000}}]


class Registrations(WriteFlood):
    """Small nodes, each with its own service and a check."""

    name_length = 0
    nodes_per_request = 40

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self._nodes: list[str] = []

    def create_request(self) -> Request:
        operations: list[object] = []
        for name in (create_name(self.name_length) for _ in range(self.nodes_per_request)):
            check = {"Node": name, "CheckID": name, "Name": "check", "ServiceID": name, "Status": "passing"}
            operations += [
                {"Node": {"Verb": "set", "Node": {"Node": name, "Address": "10.0.0.1"}}},
                {"Service": {"Verb": "set", "Node": name, "Service": {"ID": name, "Service": name}}},
                {"Check": {"Verb": "set", "Check": check}},
            ]
        return "PUT", "txn", operations

    def record(self, reply: Any) -> None:
        self._nodes += [each["Node"]["Node"] for each in reply["Results"] if "Node" in each]

    def clean(self) -> None:
        deletions = [{"Node": {"Verb": "delete", "Node": {"Node": name}}} for name in self._nodes]
        assert send(self.cluster.leader(), (("PUT", "txn", batch) for batch in _divide(deletions, self.nodes_per_request)))
        self._nodes.clear()


class LongRegistrations(Registrations):
    """Names that many indexes and topics repeat."""

    name_length = 4000
    nodes_per_request = 2


class Sessions(WriteFlood):
    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self._ids: list[str] = []

    def create_request(self) -> Request:
        return "PUT", "session/create", {"Name": create_name(2000) + _WIDE, "TTL": "1h"}

    def record(self, reply: Any) -> None:
        self._ids.append(reply["ID"])

    def clean(self) -> None:
        assert send(self.cluster.leader(), (("PUT", f"session/destroy/{each}", None) for each in self._ids))
        self._ids.clear()


class Logins(WriteFlood):
    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self._signer = Signer(algorithm="ES256")
        self._method = self._create_method()

    def _create_method(self) -> str:
        config = {"JWTValidationPubKeys": [self._signer.pem], "JWTSupportedAlgs": ["ES256"], "ClaimMappings": {"sub": "name"}}
        name = create_name().lower()
        method = {"Name": name, "Type": "jwt", "Config": config, "TokenNameFormat": "${value.name}" * 4 + _WIDE}
        self.api("PUT", "acl/auth-method", method)
        self.api("PUT", "acl/binding-rule", {"AuthMethod": name, "BindType": "service", "BindName": "${value.name}"})
        return name

    def create_request(self) -> Request:
        bearer = self._signer.sign(sub=create_name(250).lower())
        return "POST", "acl/login", {"AuthMethod": self._method, "BearerToken": bearer, "Meta": {"a": create_name(900)}}

    def add(self) -> bool:
        self._method = self._method or self._create_method()
        return super().add()

    def clean(self) -> None:
        assert self.api("DELETE", f"acl/auth-method/{self._method}")
        self._method = ""


class XdsStreams(Flood):
    """Large proxies that connect to each server. The first flood adds a few at a time, and the second hundreds at once."""

    _PROXIES: Final = 300
    _STREAMS_PER_CONNECTION: Final = 50

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self._connections: list[Connection] = []
        self._batch_sizes = iter((10, self._PROXIES))
        self._proxies = [create_name() for _ in range(self._PROXIES)]
        for proxy in self._proxies:
            upstreams = [{"DestinationName": create_name().lower(), "LocalBindPort": port} for port in range(1000, 1050)]
            register_sidecar(Mesh(cluster.clients[0]), proxy, proxy.lower(), Upstreams=upstreams)

    def _open(self, server: Agent, proxies: Sequence[str]) -> bool:
        """Open a stream for each proxy, and wait for a response to each. Return whether the server has accepted all."""
        streams = []
        for batch in _divide(proxies, self._STREAMS_PER_CONNECTION):
            self._connections.append(connection := Connection(server))
            for proxy in batch:
                streams.append((connection, stream := connection.open(XDS_PATH, {"x-consul-token": MANAGEMENT_TOKEN})))
                for kind in TYPES:
                    node = {"id": proxy, "metadata": {"node_name": NODE}}
                    request = DeltaDiscoveryRequest(node=node, type_url=kind, resource_names_subscribe=["*"])
                    connection.send(stream, pack(request.SerializeToString()))

        def has_all_responses() -> bool:
            for connection in self._connections:
                connection.wait(0)
            return all(stream in each.results or each.received_bytes[stream] for each, stream in streams)

        until(has_all_responses, f"{server.name} to respond to all streams", 120)
        results = {each.results[stream] for each, stream in streams if stream in each.results}
        assert results <= {(Status.RESOURCE_EXHAUSTED, "this server is short of memory; use another server")}
        return not results

    def add(self) -> bool:
        # Repeated attempts would otherwise reach the limit of connections.
        self.clean()
        return all(self._open(server, self._proxies[:1]) for server in self.cluster.servers)

    def fill(self) -> None:
        batches = list(_divide(self._proxies, next(self._batch_sizes)))
        for server in self.cluster.servers:
            for batch in itertools.cycle(batches):
                if not self._open(server, batch):
                    break

    def clean(self) -> None:
        while self._connections:
            self._connections.pop().close()


class _Peer(Connection):
    """Stream of a new cluster peer, which has listed the services `names`."""

    def __init__(self, leader: Agent, name: str, names: Sequence[str]) -> None:
        super().__init__(leader, keeps_data=True)
        token = decode_token(Mesh(leader).api("POST", "peering/token", {"PeerName": name})["PeeringToken"])
        self._stream = self.open(EXCHANGE_SECRET_PATH, {})
        self.send(self._stream, pack(wire.encode_exchange_request(token.peer_id, token.establishment_secret)))
        secret = wire.decode_exchange_reply(until(self._take, "the stream secret")[0])
        self._stream = self.open(STREAM_RESOURCES_PATH, {})
        self.send(self._stream, pack(wire.encode(wire.Open(token.peer_id, secret, "dc9"))))
        assert not self.offer(wire.SERVICE_LIST, "exported-service-list", wire.encode_list(names))

    def _take(self) -> list[bytes]:
        self.wait(0.01)
        return list(take_messages(self.data[self._stream]))

    def offer(self, type_url: str, name: str, content: bytes) -> str:
        """Send a resource, and return the error in its acknowledgement."""
        self.send(self._stream, pack(wire.encode(wire.Response(type_url, name, content, name))))

        def find_reply() -> wire.Request | None:
            replies = (each for each in map(wire.decode, self._take()) if isinstance(each, wire.Request))
            return next((each for each in replies if each.nonce == name), None)

        reply = until(find_reply, "an acknowledgement")
        return reply.error[1] if reply and reply.error else ""


class Imports(Flood):
    """Several peers, because each has a limit of its own. The last one continues to send after it is rejected."""

    _SERVICES_PER_PEER: Final = 32

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self._peers: dict[str, _Peer] = {}

    def _add_peer(self, services: int) -> bool:
        names = [create_name().lower() for _ in range(services)]
        peer_name = create_name().lower()
        peer = self._peers[peer_name] = _Peer(self.cluster.leader(), peer_name, names)
        errors = set()
        for name in names:
            nodes = [Node(node=create_name(1000), address="10.6.6.6") for _ in range(100)]
            instances = [CheckServiceNode(node, NodeService(id=create_name(4000), service=name), []) for node in nodes]
            errors.add(peer.offer(wire.SERVICE, name, wire.encode_list(list(map(encode_instance, instances)))))
        assert all("memory" in error for error in errors - {""}), errors
        return errors == {""}

    def add(self) -> bool:
        return self._add_peer(1)

    def fill(self) -> None:
        while self._add_peer(self._SERVICES_PER_PEER):
            pass

    def clean(self) -> None:
        while self._peers:
            name, peer = self._peers.popitem()
            self.api("DELETE", f"peering/{name}")
            peer.close()


def _divide(items: Sequence[Any], size: int) -> Iterator[Sequence[Any]]:
    return (items[start : start + size] for start in range(0, len(items), size))
