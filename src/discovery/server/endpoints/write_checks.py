"""Validation of write requests, and their conversion to commands for the log.

Everything that depends on a clock, random numbers or options is decided here, before the command is in the log: ids, times and
limits. Checks against the replicated state happen when the command is applied (`discovery.state`). The error texts are Consul's.
"""

import logging
import uuid
from datetime import UTC, datetime
from typing import Final

from msgspec.structs import replace

from discovery.features.mesh.schema import ConfigEntryChange, Intention, IntentionChange, IntentionRequest
from discovery.features.mesh.state import State as MeshState
from discovery.model import commands as c
from discovery.model import requests as r
from discovery.model.config_entries import SERVICE_INTENTIONS
from discovery.model.duration import Duration, InvalidDuration
from discovery.model.errors import InvalidRequest, RequestFailed
from discovery.model.identifiers import fold
from discovery.model.records import HealthCheck, PreparedQuery, Session, misuses_reserved_id
from discovery.model.service_rules import format_errors
from discovery.server.timestamps import current_time
from discovery.state.lookup import require_uuid, validate_node_id
from discovery.state.services import validate_service
from discovery.state.store import StateStore
from discovery.state.templates import is_template, validate_template_syntax
from discovery.telemetry import fields

_log = logging.getLogger(__name__)

KV_OPERATIONS: Final = frozenset({"set", "delete", "delete-cas", "delete-tree", "cas", "lock", "unlock"})
SESSION_TTL_MAX: Final = Duration.from_seconds(86400)


class WriteValidator:
    """Converts each kind of write request to a command, or raises `InvalidRequest`. `session_ttl_min` is seconds."""

    def __init__(self, store: StateStore, *, session_ttl_min: float = 10.0) -> None:
        self._store = store
        self._session_ttl_min = Duration.from_seconds(session_ttl_min)

    def validate_kv(self, request: r.KVSRequest) -> c.KV:
        entry = request.dir_ent
        if request.op not in KV_OPERATIONS:
            raise InvalidRequest(f"Invalid KVS operation '{request.op}'")
        if not entry.key and request.op != "delete-tree":
            raise InvalidRequest("Must provide key")
        return c.KV(request.op, entry.key, entry.value, entry.flags, entry.modify_index, entry.session)

    def validate_register(self, request: r.RegisterRequest) -> c.Register:
        if not request.node:
            raise InvalidRequest("Must provide node")
        if not request.address and not request.skip_node_update:
            raise InvalidRequest("Must provide address if SkipNodeUpdate is not set")
        validate_node_id(request.id)
        service = validate_service(request.service) if request.service is not None else None
        all_checks = [*(request.checks or ()), *([request.check] if request.check is not None else ())]
        checks = [_normalize_check(check, request.node) for check in all_checks]
        return c.Register(replace(request, token="", service=service, check=None, checks=checks or None), current_time())

    def validate_deregister(self, request: r.DeregisterRequest) -> c.Deregister:
        if not request.node:
            raise InvalidRequest("Must provide node")
        return c.Deregister(replace(request, token=""))

    def validate_session(self, request: r.SessionRequest) -> c.SessionChange:
        if request.op == "destroy":
            if not request.session.id:
                raise InvalidRequest("Must provide ID")
            require_uuid(request.session.id, "session")
            return c.SessionChange(replace(request, token=""))
        if request.op != "create":
            raise InvalidRequest(f"Invalid session operation '{request.op}'")
        return c.SessionChange(replace(request, token="", session=self._new_session(request)))

    def _new_session(self, request: r.SessionRequest) -> Session:
        session = request.session
        if not session.node:
            raise InvalidRequest("Must provide Node")
        behavior = session.behavior or "release"
        if behavior not in ("release", "delete"):
            raise InvalidRequest(f"Invalid Behavior setting '{behavior}'")
        self._validate_session_ttl(session.ttl)
        return replace(session, id=str(uuid.uuid4()), behavior=behavior)

    def _validate_session_ttl(self, text: str) -> None:
        if not text:
            return
        try:
            ttl = Duration.parse(text)
        except InvalidDuration as error:
            raise InvalidRequest(f"Session TTL '{text}' invalid: {error}") from None
        if ttl and not self._session_ttl_min <= ttl <= SESSION_TTL_MAX:
            limits = f"[{self._session_ttl_min}={SESSION_TTL_MAX}]"
            raise InvalidRequest(f"Invalid Session TTL '{int(ttl)}', must be between {limits}")

    def validate_txn(self, request: r.TxnRequest) -> c.Txn:
        for op in request.ops:
            if op.check is not None and op.check.verb in ("set", "cas"):
                _validate_check_id(op.check.check)
        return c.Txn(replace(request, token=""), current_time())

    def validate_prepared_query(self, request: r.PreparedQueryRequest) -> c.PreparedQueryChange:
        query = request.query
        if query is None:
            raise InvalidRequest("Must provide a query")
        if request.op == "create":
            if query.id:
                raise InvalidRequest("ID must be empty when creating a new prepared query")
            query = replace(query, id=str(uuid.uuid4()))
        else:
            self._require_existing_query(query.id)
        if request.op in ("create", "update"):
            _validate_query(query)
        elif request.op != "delete":
            raise InvalidRequest(f"Unknown prepared query operation: {request.op}")
        return c.PreparedQueryChange(replace(request, token="", query=query))

    def _require_existing_query(self, query_id: str) -> None:
        try:
            require_uuid(query_id, "prepared query")
        except RequestFailed as error:
            raise InvalidRequest(f"Prepared Query lookup failed: {error.text}") from None
        if self._store.queries.get(query_id).value is None:
            raise InvalidRequest(f"Cannot modify non-existent prepared query: '{query_id}'")

    def validate_config_entry(self, request: r.ConfigEntryRequest) -> ConfigEntryChange:
        from discovery.features.mesh.entries.rules import normalize_config_entry

        if request.op in ("delete", "delete-cas"):
            return ConfigEntryChange(replace(request, token=""))
        name, entry = normalize_config_entry(request.kind, request.name, request.entry or {})
        if request.kind in ("control-plane-request-limit", "rate-limit") and entry.get("Mode") != "disabled":
            values = fields(kind=request.kind, name=name[:200])
            _log.warning("config entry has no effect and limits no request, use limits.request_limits instead", extra=values)
        return ConfigEntryChange(replace(request, token="", name=name, entry=entry))

    def validate_intention(self, request: IntentionRequest) -> IntentionChange:
        intention = request.intention
        if intention is None:
            raise InvalidRequest("Must provide an intention")
        now = datetime.now(UTC).isoformat().replace("+00:00", "Z")
        intention = replace(intention, updated_at=now)
        if request.op == "create":
            if intention.id:
                raise InvalidRequest("ID must be empty when creating a new intention")
            intention = replace(intention, id=str(uuid.uuid4()), created_at=now)
        elif request.op == "upsert":
            intention = _normalize_named_intention(intention)
        return IntentionChange(replace(request, token="", intention=intention))

    def validate_autopilot(self, request: r.AutopilotSetRequest) -> c.AutopilotChange:
        return c.AutopilotChange(request.config, request.cas)


def require_same_source(store: StateStore, request: IntentionRequest) -> None:
    """Refuse to replace the intention of `web` by one of `Web`, which does not apply to the connections of `web`."""
    intention = request.intention
    if intention is None or request.op != "upsert":
        return
    source = intention.source_name
    for other in store.feature(MeshState).intentions.list_to(intention.destination_name):
        if other.source_name != source and fold(other.source_name) == fold(source) and other.has_local_source:
            raise InvalidRequest(
                f'duplicate intention found for the source "{other.source_name}": use this spelling, or delete it'
            )


def _normalize_named_intention(intention: Intention) -> Intention:
    """Validate the permissions of an intention; the store checks the rest. Drop its ID, because the names select it."""
    from discovery.features.mesh.entries.rules import normalize_config_entry

    if not intention.has_local_source:
        raise InvalidRequest(format_errors(["SourcePeer and SourceSamenessGroup can only be set in a service-intentions entry"]))
    if not intention.permissions:
        return replace(intention, id="")
    source = {"Name": intention.source_name, "Action": intention.action, "Permissions": intention.permissions}
    try:
        _, entry = normalize_config_entry(SERVICE_INTENTIONS, intention.destination_name, {"Sources": [source]})
    except RequestFailed as error:
        raise InvalidRequest(format_errors([error.text])) from None
    return replace(intention, id="", permissions=entry["Sources"][0].get("Permissions"))


def _normalize_check(check: HealthCheck, node: str) -> HealthCheck:
    """Fill in the defaults of a health check."""
    if check.node and check.node != node:
        raise InvalidRequest(f'check node "{check.node}" does not match node "{node}"')
    _validate_check_id(check)
    return replace(check, node=node, check_id=check.check_id or check.name, status=check.status or "critical")


def _validate_check_id(check: HealthCheck) -> None:
    """Refuse a reserved ID for another purpose. The leader, for example, removes a node with `serfHealth` that has no agent."""
    check_id = check.check_id or check.name
    if misuses_reserved_id(check_id, check.service_id):
        raise InvalidRequest(f'Check ID "{check_id}" is reserved for the agent. Choose another ID.')


def _validate_query(query: PreparedQuery) -> None:
    if not (query.name or query.session or query.template.type):
        raise InvalidRequest("Invalid prepared query: Must be bound to a session")
    if query.session:
        try:
            require_uuid(query.session, "session")
        except RequestFailed:
            raise InvalidRequest("invalid session: index error: UUID must be 36 characters") from None
    if not query.service.service:
        raise InvalidRequest("Invalid prepared query: Must provide a Service name to query")
    nearest = query.service.failover.nearest_n
    if nearest < 0:
        raise InvalidRequest(f"Invalid prepared query: Bad NearestN '{nearest}', must be >= 0")
    if query.service.failover.targets and (nearest or query.service.failover.datacenters):
        raise InvalidRequest("Invalid prepared query: Targets cannot be populated with NearestN or Datacenters")
    if query.dns.ttl:
        _validate_query_ttl(query.dns.ttl)
    if is_template(query):
        validate_template_syntax(query)


def _validate_query_ttl(text: str) -> None:
    try:
        ttl = Duration.parse(text)
    except InvalidDuration as error:
        raise InvalidRequest(f"Invalid prepared query: Bad DNS TTL '{text}': {error}") from None
    if ttl < 0:
        raise InvalidRequest(f"Invalid prepared query: DNS TTL '{int(ttl)}', must be >=0")
