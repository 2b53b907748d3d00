"""The RPC methods: name, request type and reply type of each. Servers serve this table, clients call by it."""

from typing import Any, Final, Generic, TypeVar

import msgspec

from . import acl as a
from . import agent_commands as ac
from . import connect as ca
from . import requests as r
from . import ui_reads as ui
from .access_decisions import AccessDecisions, AccessDecisionsRequest
from .records import AutopilotConfig
from .token_use import TokenUse, TokenUseRequest
from .usage import IndexedUsage

Request = TypeVar("Request", bound=msgspec.Struct)
Reply = TypeVar("Reply")


class Method(str, Generic[Request, Reply]):
    """Name of an RPC method, as it is sent, together with its types.

    `reply_type` is a Struct, or a built-in type for methods that return one value. `write`: the method goes through the log.
    `bulk`: one request may contain thousands of objects. `batched`: a write with a short reply, which agents forward together
    with others.
    """

    request_type: type[Request]
    reply_type: type[Reply]
    write: bool
    bulk: bool
    batched: bool

    def __new__(
        cls,
        name: str,
        request_type: type[Request],
        reply_type: type[Reply],
        *,
        write: bool = False,
        bulk: bool = False,
        batched: bool = False,
    ) -> "Method[Request, Reply]":
        method = super().__new__(cls, name)
        method.request_type = request_type
        method.reply_type = reply_type
        method.write = write
        method.bulk = bulk
        method.batched = batched
        return method


STATUS_PING: Final = Method("Status.Ping", r.Empty, r.Empty)
STATUS_LEADER: Final = Method("Status.Leader", r.DCSpecificRequest, str)
STATUS_PEERS: Final = Method("Status.Peers", r.DCSpecificRequest, list[str])
STATUS_RAFT_STATS: Final = Method("Status.RaftStats", r.Empty, r.RaftStatsReply)
STATUS_DELAYS: Final = Method("Status.Delays", r.Empty, r.DelaysReply)
STATUS_BOOTSTRAP: Final = Method("Status.Bootstrap", r.BootstrapRequest, r.BootstrapReply)
STATUS_LEAVE: Final = Method("Status.Leave", r.RaftRemovePeerRequest, r.Empty, write=True)
"""Removal of the calling server from the Raft configuration. Only the leader executes it."""
STATUS_READ_INDEX: Final = Method("Status.ReadIndex", r.ReadIndexRequest, int)
"""Raft index that a follower must apply before it executes consistent reads. Only the leader returns it."""
ETCD_WRITE: Final = Method("Etcd.Write", r.EtcdWriteRequest, r.EtcdReply, write=True)
ETCD_LEASES: Final = Method("Etcd.Leases", r.EtcdLeasesRequest, r.EtcdReply)
ETCD_MEMBER: Final = Method("Etcd.Member", r.EtcdMemberRequest, r.EtcdReply, write=True)
SERVERS_ONLY: Final[frozenset[str]] = frozenset(
    {STATUS_BOOTSTRAP, STATUS_LEAVE, STATUS_READ_INDEX, ETCD_WRITE, ETCD_LEASES, ETCD_MEMBER}
)
"""Methods that only the servers of one datacenter call on each other."""
CATALOG_REGISTER: Final = Method("Catalog.Register", r.RegisterRequest, r.Empty, write=True, batched=True)
CATALOG_REGISTER_MANY: Final = Method(
    "Catalog.RegisterMany", r.RegisterManyRequest, r.RegisterManyResponse, write=True, bulk=True
)
CATALOG_DEREGISTER: Final = Method("Catalog.Deregister", r.DeregisterRequest, r.Empty, write=True, batched=True)
CATALOG_LIST_DATACENTERS: Final = Method("Catalog.ListDatacenters", r.QueryOptions, list[str])
CATALOG_LIST_NODES: Final = Method("Catalog.ListNodes", r.DCSpecificRequest, r.IndexedNodes)
CATALOG_LIST_SERVICES: Final = Method("Catalog.ListServices", r.DCSpecificRequest, r.IndexedServices)
CATALOG_SERVICE_NODES: Final = Method("Catalog.ServiceNodes", r.ServiceSpecificRequest, r.IndexedServiceNodes)
CATALOG_NODE_SERVICES: Final = Method("Catalog.NodeServices", r.NodeSpecificRequest, r.IndexedNodeServices)
CATALOG_NODE_SERVICE_LIST: Final = Method("Catalog.NodeServiceList", r.NodeSpecificRequest, r.IndexedNodeServiceList)
HEALTH_CHECKS_IN_STATE: Final = Method("Health.ChecksInState", r.ChecksInStateRequest, r.IndexedHealthChecks)
HEALTH_NODE_CHECKS: Final = Method("Health.NodeChecks", r.NodeSpecificRequest, r.IndexedHealthChecks)
HEALTH_SERVICE_CHECKS: Final = Method("Health.ServiceChecks", r.ServiceSpecificRequest, r.IndexedHealthChecks)
HEALTH_SERVICE_NODES: Final = Method("Health.ServiceNodes", r.ServiceSpecificRequest, r.IndexedCheckServiceNodes)
INTERNAL_NODE_INFO: Final = Method("Internal.NodeInfo", r.NodeSpecificRequest, r.IndexedNodeDump)
INTERNAL_NODE_DUMP: Final = Method("Internal.NodeDump", r.DCSpecificRequest, r.IndexedNodeDump)
INTERNAL_SERVICE_DUMP: Final = Method("Internal.ServiceDump", r.ServiceDumpRequest, r.IndexedCheckServiceNodes)
INTERNAL_SERVICE_SUMMARIES: Final = Method("Internal.ServiceSummaries", r.QueryOptions, r.IndexedServiceSummaries)
INTERNAL_SERVICE_HEALTH: Final = Method("Internal.ServiceHealth", ui.HealthRowsRequest, ui.HealthRows)
INTERNAL_NODE_HEALTH: Final = Method("Internal.NodeHealth", ui.HealthRowsRequest, ui.HealthRows)
INTERNAL_RECENT_CHANGES: Final = Method("Internal.RecentChanges", ui.RecentChangesRequest, ui.RecentChanges)
INTERNAL_WRITE_ACCESS: Final = Method("Internal.WriteAccess", r.QueryOptions, ui.WriteAccess)
INTERNAL_USAGE: Final = Method("Internal.Usage", r.QueryOptions, IndexedUsage)
INTERNAL_CHANGES: Final = Method("Internal.Changes", r.ChangesRequest, r.ChangesReply)
INTERNAL_ACCESS_DECISIONS: Final = Method("Internal.AccessDecisions", AccessDecisionsRequest, AccessDecisions)
INTERNAL_TOKEN_USE: Final = Method("Internal.TokenUse", TokenUseRequest, TokenUse)
INTERNAL_EVENT_FIRE: Final = Method("Internal.EventFire", r.EventFireRequest, r.QueryMeta)
INTERNAL_KEYRING_OPERATION: Final = Method("Internal.KeyringOperation", r.KeyringRequest, r.KeyringResponses)
AGENT_COMMAND_SEND: Final = Method("AgentCommand.Send", ac.SendRequest, ac.CommandResult, write=True)
AGENT_COMMAND_WAIT: Final = Method("AgentCommand.Wait", r.NodeSpecificRequest, r.QueryMeta)
AGENT_COMMAND_TAKE: Final = Method("AgentCommand.Take", ac.TakeRequest, ac.TakenCommands, write=True)
AGENT_COMMAND_REPORT: Final = Method("AgentCommand.Report", ac.ReportRequest, r.Empty)
KVS_APPLY: Final = Method("KVS.Apply", r.KVSRequest, bool, write=True, batched=True)
KVS_SEARCH: Final = Method("KVS.Search", ui.KeySearchRequest, ui.KeyMatches)
KVS_LOCKS: Final = Method("KVS.Locks", r.QueryOptions, ui.HeldLocks)
KVS_GET: Final = Method("KVS.Get", r.KeyRequest, r.IndexedDirEntries)
KVS_LIST: Final = Method("KVS.List", r.KeyRequest, r.IndexedDirEntries)
KVS_LIST_KEYS: Final = Method("KVS.ListKeys", r.KeyListRequest, r.IndexedKeyList)
SESSION_APPLY: Final = Method("Session.Apply", r.SessionRequest, str, write=True, batched=True)
SESSION_GET: Final = Method("Session.Get", r.SessionSpecificRequest, r.IndexedSessions)
SESSION_LIST: Final = Method("Session.List", r.DCSpecificRequest, r.IndexedSessions)
SESSION_NODE_SESSIONS: Final = Method("Session.NodeSessions", r.NodeSpecificRequest, r.IndexedSessions)
SESSION_RENEW: Final = Method("Session.Renew", r.SessionSpecificRequest, r.IndexedSessions)
TXN_APPLY: Final = Method("Txn.Apply", r.TxnRequest, r.TxnResponse, write=True)
TXN_READ: Final = Method("Txn.Read", r.TxnReadRequest, r.TxnReadResponse)
COORDINATE_UPDATE: Final = Method("Coordinate.Update", r.CoordinateUpdateRequest, r.Empty, write=True)
COORDINATE_LIST_NODES: Final = Method("Coordinate.ListNodes", r.DCSpecificRequest, r.IndexedCoordinates)
COORDINATE_NODE: Final = Method("Coordinate.Node", r.NodeSpecificRequest, r.IndexedCoordinates)
COORDINATE_LIST_DATACENTERS: Final = Method("Coordinate.ListDatacenters", r.Empty, list[r.DatacenterMap])
PREPARED_QUERY_APPLY: Final = Method("PreparedQuery.Apply", r.PreparedQueryRequest, str, write=True)
PREPARED_QUERY_GET: Final = Method("PreparedQuery.Get", r.PreparedQuerySpecificRequest, r.IndexedPreparedQueries)
PREPARED_QUERY_LIST: Final = Method("PreparedQuery.List", r.DCSpecificRequest, r.IndexedPreparedQueries)
PREPARED_QUERY_EXECUTE: Final = Method("PreparedQuery.Execute", r.PreparedQueryExecuteRequest, r.PreparedQueryExecuteResponse)
PREPARED_QUERY_EXECUTE_REMOTE: Final = Method(
    "PreparedQuery.ExecuteRemote", r.PreparedQueryExecuteRemoteRequest, r.PreparedQueryExecuteResponse
)
PREPARED_QUERY_EXPLAIN: Final = Method("PreparedQuery.Explain", r.PreparedQueryExecuteRequest, r.PreparedQueryExplainResponse)
CONFIG_ENTRY_APPLY: Final = Method("ConfigEntry.Apply", r.ConfigEntryRequest, bool, write=True)
CONFIG_ENTRY_GET: Final = Method("ConfigEntry.Get", r.ConfigEntryQuery, r.IndexedConfigEntries)
CONFIG_ENTRY_LIST: Final = Method("ConfigEntry.List", r.ConfigEntryQuery, r.IndexedConfigEntries)
DISCOVERY_CHAIN_GET: Final = Method("DiscoveryChain.Get", r.DiscoveryChainRequest, r.DiscoveryChainResponse)
INTERNAL_MESH_CONFIGURATION: Final = Method("Internal.MeshConfiguration", r.DCSpecificRequest, r.MeshConfiguration)
INTENTION_APPLY: Final = Method("Intention.Apply", r.IntentionRequest, str, write=True)
INTENTION_GET: Final = Method("Intention.Get", r.IntentionQueryRequest, r.IndexedIntentions)
INTENTION_LIST: Final = Method("Intention.List", r.DCSpecificRequest, r.IndexedIntentions)
INTENTION_MATCH: Final = Method("Intention.Match", r.IntentionQueryRequest, r.IndexedIntentionMatches)
INTENTION_CHECK: Final = Method("Intention.Check", r.IntentionQueryRequest, r.IntentionCheckResponse)
CONNECT_CA_ROOTS: Final = Method("ConnectCA.Roots", r.DCSpecificRequest, ca.CaRoots)
CONNECT_CA_SIGN: Final = Method("ConnectCA.Sign", ca.CaSignRequest, ca.IssuedCertificate, write=True)
CONNECT_CA_SIGN_INTERMEDIATE: Final = Method("ConnectCA.SignIntermediate", ca.CaSignRequest, str, write=True)
CONNECT_CA_CONFIGURATION_GET: Final = Method("ConnectCA.ConfigurationGet", r.DCSpecificRequest, ca.CaConfiguration)
CONNECT_CA_CONFIGURATION_SET: Final = Method("ConnectCA.ConfigurationSet", ca.CaConfigurationRequest, r.Empty, write=True)
OPERATOR_RAFT_GET_CONFIGURATION: Final = Method("Operator.RaftGetConfiguration", r.DCSpecificRequest, r.RaftConfigurationResponse)
OPERATOR_RAFT_REMOVE_PEER_BY_ADDRESS: Final = Method(
    "Operator.RaftRemovePeerByAddress", r.RaftRemovePeerRequest, r.Empty, write=True
)
OPERATOR_RAFT_REMOVE_PEER_BY_ID: Final = Method("Operator.RaftRemovePeerByID", r.RaftRemovePeerRequest, r.Empty, write=True)
OPERATOR_AUTOPILOT_GET_CONFIGURATION: Final = Method("Operator.AutopilotGetConfiguration", r.DCSpecificRequest, AutopilotConfig)
OPERATOR_AUTOPILOT_SET_CONFIGURATION: Final = Method(
    "Operator.AutopilotSetConfiguration", r.AutopilotSetRequest, bool, write=True
)
OPERATOR_AUTOPILOT_STATE: Final = Method("Operator.AutopilotState", r.DCSpecificRequest, r.AutopilotState)
OPERATOR_TRANSFER_LEADER: Final = Method("Operator.TransferLeader", r.TransferLeaderRequest, r.TransferLeaderResponse, write=True)
OPERATOR_SERVER_HEALTH: Final = Method("Operator.ServerHealth", r.DCSpecificRequest, r.OperatorHealthReply)
ACL_TOKEN_READ: Final = Method("ACL.TokenRead", a.TokenReadRequest, a.TokenResponse)
ACL_TOKEN_SET: Final = Method("ACL.TokenSet", a.TokenSetRequest, a.AclToken, write=True)
ACL_TOKEN_CLONE: Final = Method("ACL.TokenClone", a.TokenSetRequest, a.AclToken, write=True)
ACL_TOKEN_DELETE: Final = Method("ACL.TokenDelete", a.TokenDeleteRequest, str, write=True)
ACL_TOKEN_LIST: Final = Method("ACL.TokenList", a.TokenListRequest, a.TokenListResponse)
ACL_TOKEN_BATCH_READ: Final = Method("ACL.TokenBatchRead", a.TokenBatchReadRequest, a.TokenBatchResponse)
ACL_POLICY_READ: Final = Method("ACL.PolicyRead", a.PolicyReadRequest, a.PolicyResponse)
ACL_POLICY_SET: Final = Method("ACL.PolicySet", a.PolicySetRequest, a.AclPolicy, write=True)
ACL_POLICY_DELETE: Final = Method("ACL.PolicyDelete", a.PolicyDeleteRequest, str, write=True)
ACL_POLICY_LIST: Final = Method("ACL.PolicyList", a.PolicyListRequest, a.PolicyListResponse)
ACL_POLICY_BATCH_READ: Final = Method("ACL.PolicyBatchRead", a.PolicyBatchRequest, a.PolicyBatchResponse)
ACL_POLICY_RESOLVE: Final = Method("ACL.PolicyResolve", a.PolicyBatchRequest, a.PolicyBatchResponse)
ACL_ROLE_READ: Final = Method("ACL.RoleRead", a.RoleReadRequest, a.RoleResponse)
ACL_ROLE_SET: Final = Method("ACL.RoleSet", a.RoleSetRequest, a.AclRole, write=True)
ACL_ROLE_DELETE: Final = Method("ACL.RoleDelete", a.RoleDeleteRequest, str, write=True)
ACL_ROLE_LIST: Final = Method("ACL.RoleList", a.RoleListRequest, a.RoleBatchResponse)
ACL_ROLE_BATCH_READ: Final = Method("ACL.RoleBatchRead", a.RoleBatchRequest, a.RoleBatchResponse)
ACL_ROLE_RESOLVE: Final = Method("ACL.RoleResolve", a.RoleBatchRequest, a.RoleBatchResponse)
ACL_AUTH_METHOD_READ: Final = Method("ACL.AuthMethodRead", a.AuthMethodReadRequest, a.AuthMethodResponse)
ACL_AUTH_METHOD_SET: Final = Method("ACL.AuthMethodSet", a.AuthMethodSetRequest, a.AuthMethod, write=True)
ACL_AUTH_METHOD_DELETE: Final = Method("ACL.AuthMethodDelete", a.AuthMethodDeleteRequest, bool, write=True)
ACL_AUTH_METHOD_LIST: Final = Method("ACL.AuthMethodList", a.AuthMethodListRequest, a.AuthMethodListResponse)
ACL_BINDING_RULE_READ: Final = Method("ACL.BindingRuleRead", a.BindingRuleReadRequest, a.BindingRuleResponse)
ACL_BINDING_RULE_SET: Final = Method("ACL.BindingRuleSet", a.BindingRuleSetRequest, a.BindingRule, write=True)
ACL_BINDING_RULE_DELETE: Final = Method("ACL.BindingRuleDelete", a.BindingRuleDeleteRequest, bool, write=True)
ACL_BINDING_RULE_LIST: Final = Method("ACL.BindingRuleList", a.BindingRuleListRequest, a.BindingRuleListResponse)
ACL_LOGIN: Final = Method("ACL.Login", a.LoginRequest, a.AclToken, write=True)
ACL_LOGOUT: Final = Method("ACL.Logout", a.LogoutRequest, bool, write=True)
ACL_BOOTSTRAP_TOKENS: Final = Method("ACL.BootstrapTokens", a.BootstrapTokensRequest, a.AclToken, write=True)
ACL_REPLICATION_STATUS: Final = Method("ACL.ReplicationStatus", a.ReplicationStatusRequest, a.ReplicationStatus)
ACL_AUTHORIZE: Final = Method("ACL.Authorize", a.AuthorizeRequest, list[a.AuthorizationResult])
ACL_LEGACY_APPLY: Final = Method("ACL.Apply", a.LegacyApplyRequest, str, write=True)
ACL_LEGACY_GET: Final = Method("ACL.Get", a.LegacyReadRequest, a.LegacyResponse)
ACL_LEGACY_LIST: Final = Method("ACL.List", a.LegacyReadRequest, a.LegacyResponse)
ACL_PERMISSIONS: Final = Method("Internal.Permissions", a.PermissionsRequest, a.Permissions)

METHODS: Final[dict[str, Method[Any, Any]]] = {
    method: method for method in list(globals().values()) if isinstance(method, Method)
}
"""All methods by name."""

AUTO_ENCRYPT_SIGN: Final = Method("AutoEncrypt.Sign", ca.CaSignRequest, ca.AgentCertificate)
"""Request of a client agent for its certificate. It is not in the table, because it has a type of connection of its own."""
