"""Writes to the catalog: nodes, services and health checks. `reads.py` has the reads.

A node is identified by its name, ignoring case. It may also have an id, which stays the same when the node is renamed. Each
service name has its own topic, which changes with the instances, their checks, their nodes and the checks of these nodes. So a
watch on one service does not fire for another one. Sources: Consul's catalog documentation; the topics that each write changes
were observed on Consul 1.8.7.
"""

from collections.abc import Callable, Iterable
from sys import intern
from typing import Final

from msgspec.structs import replace

from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import fold
from discovery.model.query_results import Topic
from discovery.model.records import (
    CRITICAL,
    DEFAULT_WEIGHTS,
    NO_CONNECT,
    NO_DEFINITION,
    NO_PROXY,
    PASSING,
    SERF_CHECK_ID,
    WARNING,
    CheckServiceNode,
    HealthCheck,
    Node,
    NodeService,
    Session,
    Weights,
    find_check_type,
    is_same_check,
)
from discovery.model.rpc.requests import DeregisterRequest, RegisterRequest
from discovery.state.containers.tables import Changes, Steps, Table, Topics, release_dict, with_shared_index
from discovery.state.coordinate import Coordinates
from discovery.state.lookup import error_context
from discovery.state.session import Sessions

from .claims import ClaimTable
from .node_rows import NodeRowsCache
from .service_summaries import ServiceSummaries
from .services import connect_name, with_defaults
from .tables import CheckTable, Key, NodeTable, ServiceTable
from .virtual_ips import VirtualIpTable

NODES: Final = ("nodes",)
SERVICES: Final = ("services",)
"""Topic of all service instances."""
CHECKS: Final = ("checks",)

_STANDARD_STATUSES: Final = frozenset({PASSING, WARNING, CRITICAL})
"""Check statuses whose topics exist even if no check has that status.

A client may use any other text as a status. The topic of such a status is deleted when no check has the status any more.
"""

_CHECKS_PER_STEP: Final = 8

MIN_ID_PREFIX: Final = 2
"""Minimum length of an id prefix that can be used to look up a node."""


def node_topic(name_or_id: str) -> Topic:
    """Return the topic of a node and its services. Like all topic functions here, it expects a name in lower case."""
    return ("node", name_or_id)


def instance_topic(key: Key) -> Topic:
    """Return the topic of the registration of one instance, without its checks and its node.

    It only fires watches. It has no index, so it needs no memory and is not a part of snapshots.
    """
    return ("instance", *key)


def node_id_prefix_topic(prefix: str) -> Topic:
    """Return the topic of the node ids that start with `prefix`, which has `MIN_ID_PREFIX` characters."""
    return ("node-ids", prefix)


def node_checks_topic(node: str) -> Topic:
    return ("node-checks", node)


def state_topic(status: str) -> Topic:
    """Return the topic of all checks with this status."""
    return ("state", status)


def service_topic(name: str) -> Topic:
    return ("service", name)


def service_checks_topic(name: str) -> Topic:
    """Return the topic of the checks whose `ServiceName` is `name`."""
    return ("service-checks", name)


def connect_topic(name: str) -> Topic:
    """Return the topic of the instances that accept mesh connections for a service: proxies and native instances."""
    return ("connect", name)


class Catalog:
    """Tables of the catalog, and the operations that change them."""

    def __init__(self, changes: Changes, topics: Topics, sessions: Sessions, coordinates: Coordinates) -> None:
        self.nodes = NodeTable(changes)
        self.services = ServiceTable(changes)
        self.checks = CheckTable(changes)
        self.status_times: Table[Key, str] = Table(changes, is_large=True)
        """Time (RFC 3339) at which each check got its status.

        It is stored apart from the checks, because Consul's replies do not have it.
        """
        self.claims = ClaimTable(changes, self.services, self.checks, self.status_times)
        self.virtual_ips = VirtualIpTable(changes, topics)
        self.health_cache: dict[str, list[CheckServiceNode]] = {}
        """Cache of each service's instances with their health. The key is the service name in lower case.

        An entry is removed when its service's topic changes.
        """
        self.summaries = ServiceSummaries(self.nodes, self.services, self.checks)
        self.node_rows = NodeRowsCache(self.nodes, self.services, self.checks, self.status_times, self.claims)
        self._changes = changes
        self._topics = topics
        self._sessions = sessions
        self._coordinates = coordinates

    def find_node(self, name: str) -> Node | None:
        return self.nodes.rows.get(fold(name))

    def find_service(self, node: str, service_id: str) -> NodeService | None:
        return self.services.rows.get((fold(node), fold(service_id)))

    def find_check(self, node: str, check_id: str) -> HealthCheck | None:
        return self.checks.rows.get((fold(node), fold(check_id)))

    # --- Registration -------------------------------------------------------------------------------------------------

    def register(self, request: RegisterRequest) -> Steps[None]:
        """Register a node with its service and checks. Rows that stay the same keep their index. Raises `RequestFailed`."""
        service = request.service
        existing = self.find_node(request.node)
        if existing is None or not request.skip_node_update:
            with error_context("failed inserting node: "):
                yield from self.put_node(_build_node(request, existing))
        if service is not None:
            with error_context("failed inserting service: "):
                self.put_service(request.node, service)
        checks = [*(request.checks or ()), *([request.check] if request.check is not None else [])]
        for position, check in enumerate(checks, 1):
            self._register_check(request.node, check)
            if position % _CHECKS_PER_STEP == 0:
                yield

    def changes_node(self, request: RegisterRequest) -> bool:
        """Return whether a registration creates or changes its node."""
        existing = self.find_node(request.node)
        if existing is None:
            return True
        node = _build_node(request, existing)
        indexes = {"create_index": existing.create_index, "modify_index": existing.modify_index}
        return not request.skip_node_update and replace(node, **indexes) != existing

    def _register_check(self, node: str, check: HealthCheck) -> None:
        if check.node and fold(check.node) != fold(node):
            raise InvalidRequest(f'check node "{check.node}" does not match node "{node}"')
        with error_context("failed inserting check: ", f' on node "{node}"'):
            self.put_check(check, node)

    def deregister(self, request: DeregisterRequest) -> Steps[None]:
        if request.service_id:
            yield from self.remove_service(request.node, request.service_id)
        elif request.check_id:
            self.remove_check(request.node, request.check_id)
        else:
            yield from self.remove_node(request.node)

    def destroy_ended_sessions(self) -> Steps[None]:
        """Destroy the sessions whose checks became critical or were removed. Call it after each operation that changes checks."""
        return self._sessions.destroy_ended()

    def touch_changed_nodes(self) -> Steps[None]:
        """Mark the services on each node as changed whose row or node checks have changed. Call it at the end of a command.

        So a command visits the instances of a node once, however many of the node's checks it changes. An instance that the
        command has removed in the meantime needs no visit, because its removal has marked its service.
        """
        nodes = self._changes.changed_nodes
        while nodes:
            for key in self.services.by_node[nodes.popitem()[0]]:
                self._touch_instance(key)
                yield

    def settle_claims(self) -> Steps[None]:
        """Decide on the holders of the exclusive names that a command has affected. Call it after `touch_changed_nodes`."""
        names = self._changes.changed_claims
        while names:
            for key in self.claims.settle(names.popitem()[0]):
                if key is not None:
                    self._touch_instance(key)
                yield

    def review_claims(self) -> Steps[None]:
        """Decide on the holders of all exclusive names."""
        self.claims.note_all()
        self._topics.touch(SERVICES)
        return self.settle_claims()

    # --- Nodes --------------------------------------------------------------------------------------------------------

    def put_node(self, node: Node, *, by_name: bool = False) -> Steps[None]:
        """Insert or update a node. If the id exists under a different name, rename the node, which removes its services.

        With `by_name`, only the name identifies the node, and several nodes may have the same id.
        """
        existing = self.nodes.find_by_id(node.id) if node.id and not by_name else None
        if existing is not None and fold(existing.node) != fold(node.node):
            self._require_free_name(node, f'Error while renaming Node ID: "{node.id}" ({node.address})', may_adopt=False)
            yield from self.remove_node(existing.node)
        elif existing is None:
            if node.id and not by_name:
                self._require_free_name(node, f'Error while renaming Node ID: "{node.id}"', may_adopt=True)
            existing = self.find_node(node.node)
        index = self._changes.index
        peer = self._topics.peer_name
        if existing is None:
            node = replace(node, create_index=index, modify_index=index, peer_name=peer)
        else:
            node = replace(node, create_index=existing.create_index, modify_index=existing.modify_index, peer_name=peer)
            if node == existing:
                return
            node = replace(node, modify_index=index)
        self._store_node(node)

    def _store_node(self, node: Node) -> None:
        key = fold(node.node)
        old = self.nodes.rows.get(key)
        self.nodes.put(key, node)
        self._topics.touch(NODES, node_topic(key))
        old_id = fold(old.id) if old is not None else ""
        new_id = fold(node.id)
        if old_id and old_id != new_id:
            self._delete_id_topic(old_id)
        if new_id:
            self._topics.touch(node_topic(new_id))
        if new_id and new_id != old_id:
            self._topics.touch(node_id_prefix_topic(new_id[:MIN_ID_PREFIX]))
        self._changes.changed_nodes[key] = None

    def _delete_id_topic(self, node_id: str) -> None:
        self._topics.delete(node_topic(node_id))
        self._topics.touch(node_id_prefix_topic(node_id[:MIN_ID_PREFIX]))

    def _require_free_name(self, node: Node, problem: str, *, may_adopt: bool) -> None:
        """Reject the name of `node` if a live agent with a different node id already uses the name.

        With `may_adopt`, the name may be taken from an existing node that has no id. `problem` is the first part of the error
        text.
        """
        holder = self.find_node(node.node)
        if holder is None or fold(holder.id) == fold(node.id) or (may_adopt and not holder.id):
            return
        serf = self.find_check(holder.node, SERF_CHECK_ID)
        if serf is not None and serf.status != CRITICAL:
            reserved = f"Node name {node.node} is reserved by node {holder.id} with name {holder.node} ({holder.address})"
            raise InvalidRequest(f"{problem}: {reserved}")

    def remove_node(self, name: str) -> Steps[None]:
        """Remove a node with its services, checks, sessions and coordinates. Do nothing if it does not exist."""
        key = fold(name)
        node = self.nodes.rows.get(key)
        if node is None:
            return
        for service_key in tuple(self.services.by_node[key]):
            yield from self._remove_service(service_key)
            yield
        for check_key in tuple(self.checks.by_node[key]):
            self._remove_check(check_key)
            yield
        yield from self._coordinates.remove_node(key)
        self.nodes.remove(key)
        self._topics.touch(NODES)
        self._topics.delete(node_topic(key))
        self._topics.allow_reaping(node_checks_topic(key))
        if node.id:
            self._delete_id_topic(fold(node.id))
        yield from self._sessions.destroy_on_node(key)

    # --- Services -----------------------------------------------------------------------------------------------------

    def put_service(self, node: str, service: NodeService) -> None:
        """Insert or update an instance. Raises `InvalidRequest`."""
        service = with_defaults(service)
        key = (fold(node), fold(service.id))
        if key[0] not in self.nodes.rows:
            raise InvalidRequest("Missing node registration")
        if not service.id:
            raise InvalidRequest("failed inserting service: object missing primary index")
        existing = self.services.rows.get(key)
        index = self._changes.index
        peer = self._topics.peer_name
        created, modified = (existing.create_index, existing.modify_index) if existing is not None else (index, index)
        service = replace(self._intern_service(service, existing), create_index=created, modify_index=modified, peer_name=peer)
        if service == existing:
            return
        self.services.put(key, replace(service, modify_index=index) if modified != index else service)
        self._changes.topics.append(instance_topic(key))
        self._touch_changed_service(key[0], *((existing,) if existing is not None else ()), service)

    def remove_service(self, node: str, service_id: str) -> Steps[None]:
        key = (fold(node), fold(service_id))
        if key in self.services.rows:
            yield from self._remove_service(key)

    def _remove_service(self, key: Key) -> Steps[None]:
        for check_key in tuple(self.checks.by_instance[key]):
            self._remove_check(check_key)
            yield
        service = self.services.rows[key]
        self.services.remove(key)
        self._changes.topics.append(instance_topic(key))
        self._touch_changed_service(key[0], service)

    def touch_service(self, key: Key) -> None:
        """Record that the virtual IPs of an existing instance have changed, so that the watches on its service fire."""
        self._touch_changed_service(key[0], self.services.rows[key])

    def _touch_changed_service(self, node: str, *versions: NodeService) -> None:
        """Mark the topics of an added, updated or removed instance as changed. `versions` has its old and new rows."""
        self._topics.touch(SERVICES, node_topic(node))
        for version in versions:
            name = fold(version.service)
            connect = connect_name(version)
            self.claims.note_registration(version)
            self.health_cache.pop(name, None)
            self._touch_or_delete(service_topic(name), exists=bool(self.services.by_name[name]))
            if connect is not None:
                self._touch_or_delete(connect_topic(connect), exists=bool(self.services.by_connect_name[connect]))

    def _touch_or_delete(self, topic: Topic, *, exists: bool) -> None:
        if exists:
            self._topics.touch(topic)
        else:
            self._topics.delete(topic)

    # --- Checks -------------------------------------------------------------------------------------------------------

    def put_check(self, check: HealthCheck, node_name: str) -> HealthCheck:
        """Insert or update a check. If it is critical, destroy the sessions that depend on it. Raises `InvalidRequest`."""
        node_key = fold(node_name)
        node = self.nodes.rows.get(node_key)
        if node is None:
            raise InvalidRequest("Missing node registration")
        if not check.check_id:
            raise InvalidRequest("failed inserting check: object missing primary index")
        key = (node_key, fold(check.check_id))
        existing = self.checks.rows.get(key)
        index = self._changes.index
        peer = self._topics.peer_name
        created, modified = (existing.create_index, existing.modify_index) if existing is not None else (index, index)
        check = replace(self._complete_check(check, node), create_index=created, modify_index=modified, peer_name=peer)
        if check.status == CRITICAL:
            self._sessions.end_with_check(key)
        if existing is not None and is_same_check(check, existing):
            return existing
        if modified != index:
            check = replace(check, modify_index=index)
        if existing is None or existing.status != check.status:
            self._set_status_time(key)
        self.checks.put(key, check)
        for version in (existing, check):
            if version is not None:
                self._touch_check(node_key, version)
        return check

    def pass_session_checks(self, session: Session) -> Steps[None]:
        """Set the checks that monitor a new session to passing.

        These are the checks of type `session` on the session's node whose `SessionName` is the session's name.
        """
        return self._update_session_checks(session, PASSING, f"Session '{session.id}' in force")

    def fail_session_checks(self, session: Session) -> Steps[None]:
        """Set the checks that monitor a destroyed session to critical.

        These are the checks of type `session` on the session's node whose `SessionName` is the session's name.
        """
        return self._update_session_checks(session, CRITICAL, f"Session '{session.id}' is invalid")

    def _update_session_checks(self, session: Session, status: str, output: str) -> Steps[None]:
        for key in sorted(self.checks.by_session_name[fold(session.node), session.name]):
            self.put_check(replace(self.checks.rows[key], status=status, output=output), session.node)
            yield

    def _set_status_time(self, key: Key) -> None:
        if self._changes.time:
            self.status_times.put(key, intern(self._changes.time))
        else:
            self.status_times.remove(key)

    def _complete_check(self, check: HealthCheck, node: Node) -> HealthCheck:
        """Fill in the defaults of a check and the name and tags of its service."""
        name = check.service_name
        tags = check.service_tags
        if check.service_id:
            service = self.find_service(node.node, check.service_id)
            if service is None:
                raise InvalidRequest("Missing service registration")
            name = service.service
            tags = service.tags
        return replace(
            check,
            node=node.node,
            status=intern(check.status or CRITICAL),
            type=intern(check.type or find_check_type(check.definition)),
            service_name=name,
            service_tags=tags,
            definition=NO_DEFINITION if check.definition == NO_DEFINITION else check.definition,
            status_changed_at="",
            interval=intern(check.interval),
            timeout=intern(check.timeout),
        )

    def remove_check(self, node: str, check_id: str) -> None:
        key = (fold(node), fold(check_id))
        if key in self.checks.rows:
            self._remove_check(key)

    def _remove_check(self, key: Key) -> None:
        check = self.checks.rows[key]
        self.checks.remove(key)
        self.status_times.remove(key)
        self._touch_check(key[0], check)
        self._sessions.end_with_check(key)

    def _touch_check(self, node: str, check: HealthCheck) -> None:
        self._topics.touch(CHECKS, node_checks_topic(node))
        status = fold(check.status)
        exists = status in _STANDARD_STATUSES or bool(self.checks.not_passing_by_status[status])
        self._touch_or_delete(state_topic(status), exists=exists)
        if check.service_id:
            self._touch_instance((node, fold(check.service_id)))
        else:
            self._changes.changed_nodes[node] = None
        if name := fold(check.service_name):
            self._touch_or_delete(service_checks_topic(name), exists=bool(self.checks.by_service[name]))

    def _touch_instance(self, key: Key) -> None:
        """Mark the service of an instance as changed, because the instance's node or one of its checks has changed.

        Health reads return an instance together with its node and checks, so the watches on the service must fire.
        """
        service = self.services.rows.get(key)
        if service is None:
            return
        name = fold(service.service)
        connect = connect_name(service)
        if self.claims.rows:
            self.claims.note_health(key)
        self.health_cache.pop(name, None)
        self._topics.touch(service_topic(name))
        if connect is not None:
            self._topics.touch(connect_topic(connect))

    # --- Snapshots ----------------------------------------------------------------------------------------------------

    def release(self) -> Steps[None]:
        """Free the tables of a catalog that is no longer used, in steps. Views that were taken before remain valid."""
        yield from self.node_rows.release()
        # A read that still builds summaries skips the services that are missing here.
        yield from release_dict(self.services.tag_counts)
        for table in (self.services, self.checks, self.status_times, self.claims, self.nodes):
            yield from table.release()
        yield from self.summaries.release()
        yield from release_dict(self.health_cache)

    def load_nodes(self, nodes: Iterable[Node], to_key: Callable[[str], str] = fold) -> None:
        """Load the nodes of a snapshot. `to_key` returns the same text as `fold`, but may reuse an existing object."""
        self.nodes.load({to_key(node.node): with_shared_index(node) for node in nodes})

    def load_services(self, services: Iterable[tuple[str, NodeService]], to_key: Callable[[str], str] = fold) -> None:
        """Load the service instances of a snapshot, given as pairs of node name and instance.

        Raises `ValueError` for a missing node.
        """
        for node_name, service in services:
            node = to_key(self.require_node(node_name).node)
            self.services.load({(node, to_key(service.id)): with_shared_index(self._intern_service(service, None))})

    def load_checks(self, checks: Iterable[HealthCheck], to_key: Callable[[str], str] = fold) -> None:
        """Load the checks of a snapshot. Raises `ValueError` if the node of a check is not in the catalog."""
        for check in checks:
            node = self.require_node(check.node).node
            service = self.find_service(node, check.service_id) if check.service_id else None
            key = (to_key(node), to_key(check.check_id))
            if check.status_changed_at:
                self.status_times.load({key: intern(check.status_changed_at)})
            self.checks.load({key: with_shared_index(_intern_check(check, node, service))})

    def _intern_service(self, service: NodeService, existing: NodeService | None) -> NodeService:
        """Return a copy of `service` that shares equal field values with another instance or with constants, to save memory."""
        weights = service.weights
        proxy = service.proxy
        connect = service.connect
        other = existing or self.services.any_instance(fold(service.service)) or service
        return replace(
            service,
            service=other.service if other.service == service.service else service.service,
            tags=other.tags if other.tags == service.tags else service.tags,
            meta=other.meta if other.meta == service.meta else service.meta,
            ports=other.ports if other.ports == service.ports else service.ports,
            locality=other.locality if other.locality == service.locality else service.locality,
            weights=select_weights(weights),
            proxy=NO_PROXY if proxy == NO_PROXY else proxy,
            connect=NO_CONNECT if connect == NO_CONNECT else connect,
        )

    def require_node(self, name: str) -> Node:
        """Return the node that a row of a snapshot names. Raises `ValueError` if it is missing."""
        node = self.find_node(name)
        if node is None:
            raise ValueError(f'node "{name}" is missing')
        return node


def _build_node(request: RegisterRequest, existing: Node | None) -> Node:
    """Build the node that a registration describes. `existing` is the stored node with the same name, if there is one."""
    return Node(
        id=request.id,
        node=request.node,
        address=request.address,
        datacenter=request.datacenter or (existing.datacenter if existing is not None else ""),
        tagged_addresses=request.tagged_addresses,
        meta=request.node_meta,
        locality=request.locality,
    )


def select_weights(weights: Weights | None) -> Weights:
    """Return `weights`, or the default weights if they do not fit into an SRV record, as Consul does."""
    if weights is None or weights == DEFAULT_WEIGHTS or not (0 < weights.passing <= 0xFFFF and 0 <= weights.warning <= 0xFFFF):
        return DEFAULT_WEIGHTS
    return weights


def _intern_check(check: HealthCheck, node: str, service: NodeService | None) -> HealthCheck:
    """Return a copy of `check` that shares equal field values with its node, its service or constants, to save memory."""
    tags = check.service_tags
    return replace(
        check,
        node=node if node == check.node else check.node,
        status=intern(check.status),
        type=intern(check.type),
        service_id=service.id if service is not None and service.id == check.service_id else check.service_id,
        service_name=service.service if service is not None and service.service == check.service_name else check.service_name,
        service_tags=service.tags if service is not None and service.tags == tags else tags,
        definition=NO_DEFINITION if check.definition == NO_DEFINITION else check.definition,
        status_changed_at="",
        interval=intern(check.interval),
        timeout=intern(check.timeout),
    )
