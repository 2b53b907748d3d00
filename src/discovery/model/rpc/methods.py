"""The RPC methods of the core: name, request type and reply type of each. Features declare theirs in their `schema.py`."""

from typing import Any, Final

import msgspec

from discovery.model import acl as a
from discovery.model.acl import AccessDecisions, AccessDecisionsRequest, TokenUse, TokenUseRequest
from discovery.model.records import AutopilotConfig
from discovery.model.rpc.requests import IndexedUsage

from . import requests as r
from .datacenter_replication import Origin, ReplicationReport
from .state_comparison import CaptureReply, ComparedServer, DigestReply, DigestRequest, RepairRequest, StateComparison


class Method[Request: msgspec.Struct, Reply](str):
    """Name of an RPC method, as it is sent, together with its types and properties.

    - `reply_type` is a Struct, or a built-in type for methods that return one value.
    - `write`: the method goes through the log.
    - `bulk`: one request may contain thousands of objects.
    - `batched`: agents may forward several such requests in one call. It is set for writes with a short reply and for the read of
      a key.
    - `servers_only`: only the servers of one datacenter call the method on each other.
    - `crosses_datacenters`: the method is a read for which the server may pass the token to a datacenter that the request does
      not name.
    - `conditional`: variant of an ACL write for check-and-set. It has its own name, so that servers which would ignore the
      condition reject the request.
    """

    request_type: type[Request]
    reply_type: type[Reply]
    write: bool
    bulk: bool
    batched: bool
    servers_only: bool
    crosses_datacenters: bool
    conditional: Method[Request, Reply] | None = None

    def __new__(
        cls,
        name: str,
        request_type: type[Request],
        reply_type: type[Reply],
        *,
        write: bool = False,
        bulk: bool = False,
        batched: bool = False,
        servers_only: bool = False,
        crosses_datacenters: bool = False,
    ) -> Method[Request, Reply]:
        method = super().__new__(cls, name)
        method.request_type = request_type
        method.reply_type = reply_type
        method.write = write
        method.bulk = bulk
        method.batched = batched
        method.servers_only = servers_only
        method.crosses_datacenters = crosses_datacenters
        return method

    def add_conditional(self) -> Method[Request, Reply]:
        """Create and return the variant for check-and-set."""
        self.conditional = Method(f"Internal.{self.partition('.')[2]}If", self.request_type, self.reply_type, write=True)
        return self.conditional

    def select_variant(self, request: Request) -> Method[Request, Reply]:
        """Return the method to which `request` must be sent."""
        return self.conditional if self.conditional and getattr(request, "condition", None) else self


STATUS_PING: Final = Method("Status.Ping", r.PingRequest, r.PingReply)
STATUS_LEADER: Final = Method("Status.Leader", r.DCSpecificRequest, str)
STATUS_PEERS: Final = Method("Status.Peers", r.DCSpecificRequest, list[str])
STATUS_RAFT_STATS: Final = Method("Status.RaftStats", r.Empty, r.RaftStatsReply)
STATUS_DELAYS: Final = Method("Status.Delays", r.Empty, r.DelaysReply)
STATUS_BOOTSTRAP: Final = Method("Status.Bootstrap", r.BootstrapRequest, r.BootstrapReply, servers_only=True)
STATUS_LEAVE: Final = Method("Status.Leave", r.RaftRemovePeerRequest, r.Empty, write=True, servers_only=True)
"""Method with which a server asks to be removed from the Raft configuration. Only the leader executes it."""
STATUS_READ_INDEX: Final = Method("Status.ReadIndex", r.ReadIndexRequest, int, servers_only=True)
"""Method with which a follower asks the leader for the Raft index that it must apply before it executes consistent reads."""
STATUS_CAPTURE: Final = Method("Status.Capture", DigestRequest, CaptureReply, servers_only=True)
STATUS_DIGEST: Final = Method("Status.Digest", DigestRequest, DigestReply, servers_only=True)
STATUS_REBUILD: Final = Method("Status.Rebuild", DigestRequest, r.Empty, write=True, servers_only=True)
"""Method that makes a server restart without its log, after a comparison has shown that its state differs from the majority."""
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
INTERNAL_USAGE: Final = Method("Internal.Usage", r.QueryOptions, IndexedUsage)
INTERNAL_CHANGES: Final = Method("Internal.Changes", r.ChangesRequest, r.ChangesReply)
INTERNAL_ACCESS_DECISIONS: Final = Method("Internal.AccessDecisions", AccessDecisionsRequest, AccessDecisions)
INTERNAL_TOKEN_USE: Final = Method("Internal.TokenUse", TokenUseRequest, TokenUse)
INTERNAL_EVENT_FIRE: Final = Method("Internal.EventFire", r.EventFireRequest, r.QueryMeta)
INTERNAL_KEYRING_OPERATION: Final = Method("Internal.KeyringOperation", r.KeyringRequest, r.KeyringResponses)
KVS_APPLY: Final = Method("KVS.Apply", r.KVSRequest, bool, write=True, batched=True)
KVS_GET: Final = Method("KVS.Get", r.KeyRequest, r.IndexedDirEntries, batched=True)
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
PREPARED_QUERY_APPLY_SPLIT: Final = Method("PreparedQuery.ApplySplit", r.PreparedQueryRequest, str, write=True)
"""Variant for a query with splits. It has its own name, so that servers which would drop the splits reject the request."""
PREPARED_QUERY_GET: Final = Method("PreparedQuery.Get", r.PreparedQuerySpecificRequest, r.IndexedPreparedQueries)
PREPARED_QUERY_LIST: Final = Method("PreparedQuery.List", r.DCSpecificRequest, r.IndexedPreparedQueries)
PREPARED_QUERY_EXECUTE: Final = Method(
    "PreparedQuery.Execute", r.PreparedQueryExecuteRequest, r.PreparedQueryExecuteResponse, crosses_datacenters=True
)
PREPARED_QUERY_EXECUTE_REMOTE: Final = Method(
    "PreparedQuery.ExecuteRemote", r.PreparedQueryExecuteRemoteRequest, r.PreparedQueryExecuteResponse
)
PREPARED_QUERY_EXPLAIN: Final = Method("PreparedQuery.Explain", r.PreparedQueryExecuteRequest, r.PreparedQueryExplainResponse)
CONFIG_ENTRY_GET: Final = Method("ConfigEntry.Get", r.ConfigEntryQuery, r.IndexedConfigEntries)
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
OPERATOR_STATE_COMPARISON: Final = Method("Operator.StateComparison", r.DCSpecificRequest, StateComparison)
OPERATOR_STATE_COMPARE: Final = Method("Operator.StateCompare", r.Request, StateComparison)
OPERATOR_STATE_REPAIR: Final = Method("Operator.StateRepair", RepairRequest, ComparedServer, write=True)
OPERATOR_REPLICATION: Final = Method("Operator.Replication", r.DCSpecificRequest, ReplicationReport)
OPERATOR_ACCEPT_PRIMARY: Final = Method("Operator.AcceptPrimary", r.Request, r.Empty, write=True)
INTERNAL_ORIGIN: Final = Method("Internal.Origin", r.Request, Origin)
ACL_TOKEN_READ: Final = Method("ACL.TokenRead", a.TokenReadRequest, a.TokenResponse, crosses_datacenters=True)
ACL_TOKEN_SET: Final = Method("ACL.TokenSet", a.TokenSetRequest, a.AclToken, write=True)
ACL_TOKEN_CLONE: Final = Method("ACL.TokenClone", a.TokenSetRequest, a.AclToken, write=True)
ACL_TOKEN_DELETE: Final = Method("ACL.TokenDelete", a.TokenDeleteRequest, str, write=True)
ACL_TOKEN_LIST: Final = Method("ACL.TokenList", a.TokenListRequest, a.TokenListResponse, crosses_datacenters=True)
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
ACL_BOOTSTRAP_TOKENS: Final = Method("ACL.BootstrapTokens", a.BootstrapTokensRequest, a.AclToken, write=True)
ACL_REPLICATION_STATUS: Final = Method("ACL.ReplicationStatus", a.ReplicationStatusRequest, a.ReplicationStatus)
ACL_AUTHORIZE: Final = Method("ACL.Authorize", a.AuthorizeRequest, list[a.AuthorizationResult])
ACL_LEGACY_APPLY: Final = Method("ACL.Apply", a.LegacyApplyRequest, str, write=True)
ACL_LEGACY_GET: Final = Method("ACL.Get", a.LegacyReadRequest, a.LegacyResponse, crosses_datacenters=True)
ACL_LEGACY_LIST: Final = Method("ACL.List", a.LegacyReadRequest, a.LegacyResponse, crosses_datacenters=True)
ACL_PERMISSIONS: Final = Method("Internal.Permissions", a.PermissionsRequest, a.Permissions)
CONDITIONAL_METHODS: Final[tuple[Method[Any, Any], ...]] = tuple(
    each.add_conditional()
    for each in (ACL_TOKEN_SET, ACL_TOKEN_DELETE, ACL_POLICY_SET, ACL_POLICY_DELETE, ACL_ROLE_SET, ACL_ROLE_DELETE)
)

PEER_READS: Final = frozenset({
    CATALOG_LIST_NODES, CATALOG_LIST_SERVICES, CATALOG_SERVICE_NODES, CATALOG_NODE_SERVICES, CATALOG_NODE_SERVICE_LIST,
    HEALTH_CHECKS_IN_STATE, HEALTH_NODE_CHECKS, HEALTH_SERVICE_CHECKS, HEALTH_SERVICE_NODES,
    INTERNAL_NODE_INFO, INTERNAL_NODE_DUMP, INTERNAL_SERVICE_DUMP, "Internal.VirtualIP", "Internal.VirtualIPs",
})  # fmt: skip
"""Methods that read the catalog of a cluster peer if their request has a `peer_name`."""

CORE_METHODS: Final[tuple[Method[Any, Any], ...]] = (
    *(each for each in list(globals().values()) if isinstance(each, Method)),
    *CONDITIONAL_METHODS,
)
