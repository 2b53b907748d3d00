"""Table of all RPC methods with their rules.

A method that is not in the table is open to management tokens only.
"""

from typing import Final

from discovery.acl.permissions import ACL, EVENT, INTENTION, KEY, KEYRING, NODE, OPERATOR, SERVICE, SESSION, Access
from discovery.features.agent_commands import access as agent_commands
from discovery.features.agent_commands.schema import (
    AGENT_COMMAND_REPORT,
    AGENT_COMMAND_SEND,
    AGENT_COMMAND_TAKE,
    AGENT_COMMAND_WAIT,
)
from discovery.features.etcd.schema import ETCD_LEASES, ETCD_MEMBER, ETCD_WRITE
from discovery.features.login.schema import (
    ACL_AUTH_METHOD_DELETE,
    ACL_AUTH_METHOD_LIST,
    ACL_AUTH_METHOD_READ,
    ACL_AUTH_METHOD_SET,
    ACL_BINDING_RULE_DELETE,
    ACL_BINDING_RULE_LIST,
    ACL_BINDING_RULE_READ,
    ACL_BINDING_RULE_SET,
    ACL_LOGIN,
    ACL_LOGOUT,
)
from discovery.features.mesh.rpc import access as mesh
from discovery.features.mesh.schema import (
    CONFIG_ENTRY_APPLY,
    CONFIG_ENTRY_LIST,
    CONNECT_CA_CONFIGURATION_GET,
    CONNECT_CA_CONFIGURATION_SET,
    CONNECT_CA_ROOTS,
    CONNECT_CA_SIGN,
    CONNECT_CA_SIGN_INTERMEDIATE,
    DISCOVERY_CHAIN_GET,
    INTENTION_APPLY,
    INTENTION_CHECK,
    INTENTION_GET,
    INTENTION_LIST,
    INTENTION_MATCH,
    INTERNAL_MESH_CONFIGURATION,
)
from discovery.features.ui.schema import (
    INTERNAL_NODE_HEALTH,
    INTERNAL_RECENT_CHANGES,
    INTERNAL_SERVICE_HEALTH,
    INTERNAL_WRITE_ACCESS,
    KVS_LOCKS,
    KVS_SEARCH,
)
from discovery.model import methods
from discovery.model import requests as r
from discovery.model.records import ANY, Session

from . import catalog_reads, catalog_writes, keys, queries, transactions
from .call import OPEN, Call, Rule, keep, requires, when_selecting
from .catalog_writes import require_on_node

READ: Final = Access.READ
WRITE: Final = Access.WRITE


# --- Sessions ---------------------------------------------------------------------------------------------------------


def _check_session_change(call: Call) -> None:
    request: r.SessionRequest = call.request
    if request.op == "create":
        require_on_node(call, SESSION, WRITE, request.session.node)
    else:
        _require_session(call, request.session.id)


def _check_session_renewal(call: Call) -> None:
    _require_session(call, call.request.session_id or call.request.session)


def _require_session(call: Call, session_id: str) -> None:
    """Require write access to the sessions of the node. A session that does not exist needs no permission."""
    session = call.store.sessions.get(session_id).value
    if session is not None:
        call.require_stored(SESSION, WRITE, session.node)


def _sees_session(call: Call, session: Session) -> bool:
    return call.allows(SESSION, READ, session.node)


# --- Events, coordinates, gossip keys ---------------------------------------------------------------------------------


def _sees_change(call: Call, change: r.Change) -> bool:
    """Return whether the token may see an event of the event stream. Events of deleted objects have only names."""
    if change.kind == "key":
        return keys.sees_key(call, change.key)
    service = change.service_name
    if change.service is not None:
        service = change.service.service
    elif change.check is not None:
        service = change.check.service_name
    return call.allows(NODE, READ, change.node_name) and (
        change.kind == "node" or (change.kind == "check" and not service) or call.allows(SERVICE, READ, service)
    )


def _check_coordinate_update(call: Call) -> None:
    require_on_node(call, NODE, WRITE, call.request.node)


def _check_keyring(call: Call) -> None:
    call.require(KEYRING, READ if call.request.operation == "list" else WRITE)


_OPERATOR_READ: Final = Rule(check=requires(OPERATOR, READ))
_OPERATOR_WRITE: Final = Rule(check=requires(OPERATOR, WRITE))

SELF_CHECKED: Final = Rule(checks_itself=True)

MANAGEMENT: Final = Rule(check=requires(ACL, WRITE))
"""Rule for methods that are not in the table."""

RULES: Final[dict[str, Rule]] = {
    methods.STATUS_PING: OPEN,
    methods.STATUS_LEADER: OPEN,
    methods.STATUS_PEERS: OPEN,
    methods.STATUS_RAFT_STATS: OPEN,
    methods.STATUS_DELAYS: OPEN,
    **dict.fromkeys(
        [methods.STATUS_BOOTSTRAP, methods.STATUS_LEAVE, methods.STATUS_READ_INDEX, ETCD_WRITE, ETCD_LEASES, ETCD_MEMBER],
        Rule(servers_only=True),
    ),
    methods.CATALOG_REGISTER: Rule(find_refusals=catalog_writes.check_registration),
    methods.CATALOG_REGISTER_MANY: Rule(find_refusals=catalog_writes.find_refused_registrations),
    methods.CATALOG_DEREGISTER: Rule(check=catalog_writes.check_deregistration),
    methods.CATALOG_LIST_DATACENTERS: OPEN,
    methods.CATALOG_LIST_NODES: Rule(
        filter=keep("nodes", catalog_reads.sees_node, NODE),
        may_hide=when_selecting(lambda request: request.node_meta_filters or request.node_suffix, NODE),
    ),
    methods.CATALOG_LIST_SERVICES: Rule(
        filter=catalog_reads.filter_service_names, may_hide=when_selecting(lambda request: request.node_meta_filters, SERVICE)
    ),
    methods.CATALOG_SERVICE_NODES: Rule(filter=catalog_reads.filter_service_nodes, may_hide=catalog_reads.may_hide_instances),
    methods.CATALOG_NODE_SERVICES: Rule(filter=catalog_reads.filter_node_services, may_hide=catalog_reads.may_hide_on_node),
    methods.CATALOG_NODE_SERVICE_LIST: Rule(
        filter=catalog_reads.filter_node_service_list, may_hide=catalog_reads.may_hide_on_node
    ),
    methods.HEALTH_CHECKS_IN_STATE: Rule(
        filter=keep("health_checks", catalog_reads.sees_check, NODE, SERVICE),
        may_hide=when_selecting(lambda request: request.node_meta_filters or request.state != ANY, NODE, SERVICE),
    ),
    methods.HEALTH_NODE_CHECKS: Rule(
        filter=keep("health_checks", catalog_reads.sees_check, NODE, SERVICE), may_hide=catalog_reads.may_hide_on_node
    ),
    methods.HEALTH_SERVICE_CHECKS: Rule(
        filter=keep("health_checks", catalog_reads.sees_check, NODE, SERVICE), may_hide=catalog_reads.may_hide_instances
    ),
    methods.HEALTH_SERVICE_NODES: Rule(filter=catalog_reads.filter_instances, may_hide=catalog_reads.may_hide_instances),
    methods.INTERNAL_NODE_INFO: Rule(filter=catalog_reads.filter_node_dump, may_hide=catalog_reads.may_hide_on_node),
    methods.INTERNAL_NODE_DUMP: Rule(filter=catalog_reads.filter_node_dump),
    methods.INTERNAL_SERVICE_DUMP: Rule(
        filter=keep("nodes", catalog_reads.sees_instance, NODE, SERVICE),
        may_hide=when_selecting(lambda request: request.use_service_kind, NODE, SERVICE),
    ),
    methods.INTERNAL_SERVICE_SUMMARIES: Rule(filter=catalog_reads.filter_summaries),
    # These endpoints filter their results themselves, before they count them. So do `KVS.Search` and `KVS.Locks`.
    INTERNAL_SERVICE_HEALTH: Rule(),
    INTERNAL_NODE_HEALTH: Rule(),
    INTERNAL_RECENT_CHANGES: Rule(),
    INTERNAL_WRITE_ACCESS: SELF_CHECKED,
    methods.INTERNAL_USAGE: _OPERATOR_READ,
    methods.INTERNAL_CHANGES: Rule(
        filter=keep("changes", _sees_change, KEY, NODE, SERVICE),
        may_hide=when_selecting(lambda request: True, KEY, NODE, SERVICE),
    ),
    methods.INTERNAL_ACCESS_DECISIONS: Rule(check=requires(ACL, READ)),
    methods.INTERNAL_TOKEN_USE: Rule(check=requires(ACL, READ)),
    methods.INTERNAL_EVENT_FIRE: Rule(check=requires(EVENT, WRITE, lambda request: request.name)),
    methods.INTERNAL_KEYRING_OPERATION: Rule(check=_check_keyring),
    AGENT_COMMAND_SEND: Rule(check=agent_commands.check_send, prepare=agent_commands.add_owner),
    # The reply has only an index. Agents without a token would otherwise be refused all the time.
    AGENT_COMMAND_WAIT: OPEN,
    AGENT_COMMAND_TAKE: Rule(check=agent_commands.check_node),
    AGENT_COMMAND_REPORT: Rule(check=agent_commands.check_node),
    methods.KVS_APPLY: Rule(check=keys.check_apply, prepare=keys.limit_marker),
    KVS_SEARCH: Rule(check=keys.check_list_keys),
    KVS_LOCKS: Rule(),
    methods.KVS_GET: Rule(check=keys.check_get),
    methods.KVS_LIST: Rule(
        check=keys.check_list, filter=keys.filter_entries, may_hide=lambda call: keys.may_hide_below(call, call.request.key)
    ),
    methods.KVS_LIST_KEYS: Rule(
        check=keys.check_list_keys,
        prepare=keys.prepare_list_keys,
        filter=keys.filter_keys,
        may_hide=lambda call: keys.may_hide_below(call, call.request.prefix),
    ),
    methods.SESSION_APPLY: Rule(check=_check_session_change),
    methods.SESSION_GET: Rule(
        filter=keep("sessions", _sees_session, SESSION), may_hide=when_selecting(lambda request: True, SESSION)
    ),
    methods.SESSION_LIST: Rule(filter=keep("sessions", _sees_session, SESSION)),
    methods.SESSION_NODE_SESSIONS: Rule(
        filter=keep("sessions", _sees_session, SESSION), may_hide=lambda call: not call.allows(SESSION, READ, call.request.node)
    ),
    methods.SESSION_RENEW: Rule(check=_check_session_renewal),
    methods.TXN_APPLY: Rule(find_refusals=transactions.find_refusals, filter=transactions.filter_results),
    methods.TXN_READ: Rule(
        find_refusals=transactions.find_read_refusals, filter=transactions.filter_read_results, may_hide=transactions.may_hide
    ),
    methods.COORDINATE_UPDATE: Rule(check=_check_coordinate_update),
    methods.COORDINATE_LIST_NODES: Rule(filter=keep("coordinates", catalog_reads.sees_node, NODE)),
    methods.COORDINATE_NODE: Rule(check=requires(NODE, READ, lambda request: request.node)),
    methods.COORDINATE_LIST_DATACENTERS: OPEN,
    methods.PREPARED_QUERY_APPLY: Rule(check=queries.check_apply),
    methods.PREPARED_QUERY_GET: Rule(filter=queries.filter_query),
    methods.PREPARED_QUERY_LIST: Rule(filter=queries.filter_list),
    # The endpoint filters the instances itself, before it decides about other datacenters.
    methods.PREPARED_QUERY_EXECUTE: Rule(),
    methods.PREPARED_QUERY_EXECUTE_REMOTE: Rule(),
    methods.PREPARED_QUERY_EXPLAIN: Rule(filter=queries.filter_explanation),
    CONFIG_ENTRY_APPLY: Rule(check=mesh.check_entry_change, redact=mesh.redact_entry_error),
    methods.CONFIG_ENTRY_GET: Rule(check=mesh.check_entry_read, filter=mesh.filter_entry),
    CONFIG_ENTRY_LIST: Rule(filter=mesh.filter_entries),
    DISCOVERY_CHAIN_GET: Rule(check=requires(SERVICE, READ, lambda request: request.name), filter=mesh.filter_chain),
    # A filtered reply would make a secondary datacenter delete the intentions that its token cannot see.
    INTERNAL_MESH_CONFIGURATION: _OPERATOR_WRITE,
    INTENTION_APPLY: Rule(check=mesh.check_intention_change),
    INTENTION_GET: Rule(filter=mesh.filter_intention),
    INTENTION_LIST: Rule(filter=keep("intentions", mesh.sees_intention, INTENTION)),
    INTENTION_MATCH: Rule(check=mesh.check_match, filter=mesh.filter_matches),
    INTENTION_CHECK: Rule(check=mesh.check_connection),
    CONNECT_CA_ROOTS: OPEN,
    # The endpoint finds the name of the service or the agent in the certificate.
    CONNECT_CA_SIGN: SELF_CHECKED,
    CONNECT_CA_SIGN_INTERMEDIATE: _OPERATOR_WRITE,
    # Consul requires this also for reads, because the settings may contain a private key.
    CONNECT_CA_CONFIGURATION_GET: _OPERATOR_WRITE,
    CONNECT_CA_CONFIGURATION_SET: _OPERATOR_WRITE,
    methods.OPERATOR_RAFT_GET_CONFIGURATION: _OPERATOR_READ,
    methods.OPERATOR_RAFT_REMOVE_PEER_BY_ADDRESS: _OPERATOR_WRITE,
    methods.OPERATOR_RAFT_REMOVE_PEER_BY_ID: _OPERATOR_WRITE,
    methods.OPERATOR_AUTOPILOT_GET_CONFIGURATION: _OPERATOR_READ,
    methods.OPERATOR_AUTOPILOT_SET_CONFIGURATION: _OPERATOR_WRITE,
    methods.OPERATOR_AUTOPILOT_STATE: _OPERATOR_READ,
    methods.OPERATOR_TRANSFER_LEADER: _OPERATOR_WRITE,
    methods.OPERATOR_SERVER_HEALTH: _OPERATOR_READ,
    methods.ACL_TOKEN_READ: SELF_CHECKED,
    methods.ACL_TOKEN_SET: SELF_CHECKED,
    methods.ACL_TOKEN_CLONE: SELF_CHECKED,
    methods.ACL_TOKEN_DELETE: SELF_CHECKED,
    methods.ACL_TOKEN_LIST: SELF_CHECKED,
    methods.ACL_TOKEN_BATCH_READ: SELF_CHECKED,
    methods.ACL_POLICY_READ: SELF_CHECKED,
    methods.ACL_POLICY_SET: SELF_CHECKED,
    methods.ACL_POLICY_DELETE: SELF_CHECKED,
    methods.ACL_POLICY_LIST: SELF_CHECKED,
    methods.ACL_POLICY_BATCH_READ: SELF_CHECKED,
    methods.ACL_POLICY_RESOLVE: SELF_CHECKED,
    methods.ACL_ROLE_READ: SELF_CHECKED,
    methods.ACL_ROLE_SET: SELF_CHECKED,
    methods.ACL_ROLE_DELETE: SELF_CHECKED,
    methods.ACL_ROLE_LIST: SELF_CHECKED,
    methods.ACL_ROLE_BATCH_READ: SELF_CHECKED,
    methods.ACL_ROLE_RESOLVE: SELF_CHECKED,
    ACL_AUTH_METHOD_READ: SELF_CHECKED,
    ACL_AUTH_METHOD_SET: SELF_CHECKED,
    ACL_AUTH_METHOD_DELETE: SELF_CHECKED,
    ACL_AUTH_METHOD_LIST: SELF_CHECKED,
    ACL_BINDING_RULE_READ: SELF_CHECKED,
    ACL_BINDING_RULE_SET: SELF_CHECKED,
    ACL_BINDING_RULE_DELETE: SELF_CHECKED,
    ACL_BINDING_RULE_LIST: SELF_CHECKED,
    ACL_LOGIN: SELF_CHECKED,
    ACL_LOGOUT: SELF_CHECKED,
    methods.ACL_BOOTSTRAP_TOKENS: SELF_CHECKED,
    methods.ACL_REPLICATION_STATUS: SELF_CHECKED,
    methods.ACL_AUTHORIZE: SELF_CHECKED,
    methods.ACL_LEGACY_APPLY: SELF_CHECKED,
    methods.ACL_LEGACY_GET: SELF_CHECKED,
    methods.ACL_LEGACY_LIST: SELF_CHECKED,
    methods.ACL_PERMISSIONS: SELF_CHECKED,
}
