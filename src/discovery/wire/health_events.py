"""Messages of Consul's health stream. Source: the field numbers of Consul 1.16.4, and messages captured from it.

Nested messages that Consul always sends are present even if they are empty.
"""

from collections.abc import Sequence
from typing import Any, Final

from discovery.model import records
from discovery.model.rpc.requests import ServiceSpecificRequest

from .protobuf import InvalidMessage, Message, encode_duration, encode_map, encode_message, encode_struct

SUBSCRIBE_PATH: Final = "/subscribe.StateChangeSubscription/Subscribe"
NEW_SNAPSHOT_FOLLOWS: Final = encode_message({3: True})
"""Event that makes a client drop its instances, because a new snapshot follows.

Clients accept it only as the first event of a call that resumes at an index.
"""

_SERVICE_HEALTH: Final = 1
_MESH_HEALTH: Final = 2


def decode_request(data: bytes) -> ServiceSpecificRequest:
    """Decode the request with which a client subscribes to a service.

    `min_query_index` of the result is the index up to which the client already has the data. Raises `InvalidMessage`.
    """
    request = Message(data)
    topic = request.get_integer(1)
    if topic not in (_SERVICE_HEALTH, _MESH_HEALTH):
        raise InvalidMessage(f"unknown topic {topic}, expected ServiceHealth or ServiceHealthConnect")
    if subject := request.get_bytes(10):
        name, namespace, partition, peer = map(Message(subject).get_text, (1, 2, 3, 4))
    else:
        name, namespace, partition, peer = map(request.get_text, (2, 6, 7, 8))
    if not name:
        raise InvalidMessage("Key is required")
    for field, value in {"namespace": namespace, "partition": partition}.items():
        if not records.is_default_scope(records.NodeService, field, value):
            raise InvalidMessage(f"{field} {value!r} does not exist, this cluster has no namespaces or partitions")
    return ServiceSpecificRequest(
        service_name=name,
        peer_name=peer,
        connect=topic == _MESH_HEALTH,
        token=request.get_text(3),
        min_query_index=request.get_integer(4),
        datacenter=request.get_text(5),
    )


def encode_update(instance: records.CheckServiceNode, is_removed: bool) -> bytes:
    """Encode the event for one instance, without its index."""
    if is_removed:
        instance = records.CheckServiceNode(
            records.Node(node=instance.node.node, peer_name=instance.node.peer_name), instance.service, []
        )
    return encode_message({10: encode_message({1: is_removed, 2: encode_instance(instance)})})


def encode_instance(instance: records.CheckServiceNode) -> bytes:
    """Encode a `CheckServiceNode`, which cluster peers exchange too."""
    checks = [_encode_check(check) for check in instance.checks]
    return encode_message({1: _encode_node(instance.node), 2: _encode_service(instance.service), 3: checks})


def encode_events(index: int, updates: Sequence[bytes], is_snapshot: bool) -> list[bytes]:
    """Return the encoded events for `updates`, which are results of `encode_update`.

    All updates of one change go into one event, so that clients never see half of a change.
    """
    start = encode_message({1: index})
    events = [start + update for update in updates]
    if is_snapshot:
        return [*events, start + encode_message({2: True})]
    return events if len(events) < 2 else [start + encode_message({4: encode_message({1: events})})]


def _encode_indexes(row: records.Node | records.NodeService | records.HealthCheck) -> bytes:
    return encode_message({1: row.create_index, 2: row.modify_index})


def _encode_locality(locality: records.Locality | None) -> bytes | None:
    return None if locality is None else encode_message({1: locality.region, 2: locality.zone})


def _encode_config(config: dict[str, Any] | None) -> bytes | None:
    return encode_struct(config) if config else None


def _encode_node(node: records.Node) -> bytes:
    return encode_message({
        1: node.id, 2: node.node, 3: node.address, 4: node.datacenter, 5: encode_map(node.tagged_addresses),
        6: encode_map(node.meta), 7: _encode_indexes(node), 9: node.peer_name, 10: _encode_locality(node.locality),
    })  # fmt: skip


def _encode_service(service: records.NodeService) -> bytes:
    weights = service.weights
    addresses = {tag: encode_message({1: each.address, 2: each.port}) for tag, each in (service.tagged_addresses or {}).items()}
    return encode_message({
        1: service.kind, 2: service.id, 3: service.service, 4: service.tags, 5: service.address, 6: encode_map(service.meta),
        7: service.port, 8: None if weights is None else encode_message({1: weights.passing, 2: weights.warning}),
        9: service.enable_tag_override, 11: _encode_proxy(service.proxy), 12: _encode_connect(service.connect),
        13: service.locally_registered_as_sidecar, 14: _encode_indexes(service), 15: encode_map(addresses), 16: b"",
        17: service.socket_path, 18: service.peer_name, 19: _encode_locality(service.locality),
    })  # fmt: skip


def _encode_connect(connect: records.Connect) -> bytes:
    meta = connect.peer_meta
    encoded = None if meta is None else encode_message({1: meta.sni, 2: meta.spiffe_id, 3: meta.protocol})
    return encode_message({1: connect.native, 4: encoded})


def _encode_proxy(proxy: records.Proxy) -> bytes:
    transparent = proxy.transparent_proxy or records.TransparentProxy()
    logs = proxy.access_logs or records.AccessLogs()
    paths = [
        encode_message(
            {1: path.listener_port, 2: path.path, 3: path.local_path_port, 4: path.protocol, 5: path.parsed_from_check}
        )
        for path in proxy.expose.paths or ()
    ]
    extensions = [
        encode_message({
            1: each.name, 2: each.required, 3: _encode_config(each.arguments), 4: each.consul_version, 5: each.envoy_version,
        })
        for each in proxy.envoy_extensions or ()
    ]  # fmt: skip
    return encode_message({
        1: proxy.destination_service_name, 2: proxy.destination_service_id, 3: proxy.local_service_address,
        4: proxy.local_service_port, 5: _encode_config(proxy.config), 6: [*map(_encode_upstream, proxy.upstreams or ())],
        7: encode_message({1: proxy.mesh_gateway.mode}), 8: encode_message({1: proxy.expose.checks, 2: paths}), 9: proxy.mode,
        10: encode_message({1: transparent.outbound_listener_port, 2: transparent.dialed_directly}),
        11: proxy.local_service_socket_path, 12: extensions,
        13: encode_message({
            1: logs.enabled, 2: logs.disable_listener_logs, 3: logs.type, 4: logs.path, 5: logs.json_format, 6: logs.text_format,
        }),
    })  # fmt: skip


def _encode_upstream(upstream: records.Upstream) -> bytes:
    return encode_message({
        1: upstream.destination_type, 2: upstream.destination_namespace, 3: upstream.destination_name, 4: upstream.datacenter,
        5: upstream.local_bind_address, 6: upstream.local_bind_port, 7: _encode_config(upstream.config),
        8: encode_message({1: upstream.mesh_gateway.mode}), 9: upstream.centrally_configured, 10: upstream.local_bind_socket_path,
        11: upstream.local_bind_socket_mode, 12: upstream.destination_partition, 13: upstream.destination_peer,
    })  # fmt: skip


def _encode_check(check: records.HealthCheck) -> bytes:
    return encode_message({
        1: check.node, 2: check.check_id, 3: check.name, 4: check.status, 5: check.notes, 6: check.output, 7: check.service_id,
        8: check.service_name, 9: check.service_tags, 10: _encode_definition(check.definition), 11: _encode_indexes(check),
        12: check.type, 13: b"", 14: check.exposed_port, 15: check.interval, 16: check.timeout, 17: check.peer_name,
    })  # fmt: skip


def _encode_definition(definition: records.CheckDefinition) -> bytes:
    headers = {name: encode_message({1: values}) for name, values in (definition.header or {}).items()}
    return encode_message({
        1: definition.http, 2: definition.tls_skip_verify, 3: encode_map(headers), 4: definition.method, 5: definition.tcp,
        6: encode_duration(definition.interval), 7: encode_duration(definition.timeout),
        8: encode_duration(definition.deregister_critical_service_after), 9: definition.output_max_size,
        10: definition.script_args, 11: definition.docker_container_id, 12: definition.shell, 13: definition.grpc,
        14: definition.grpc_use_tls, 15: definition.alias_node, 16: definition.alias_service, 17: encode_duration(definition.ttl),
        18: definition.body, 19: definition.tls_server_name, 20: definition.h2ping, 21: definition.h2ping_use_tls,
        22: definition.disable_redirects, 23: definition.udp, 24: definition.os_service, 25: definition.tcp_use_tls,
        26: definition.session_name,
    })  # fmt: skip
