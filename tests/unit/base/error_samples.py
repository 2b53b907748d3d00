"""Texts of errors as they arrive from Consul and over HTTP, by the name of their kind."""

from typing import Final

ERROR_SAMPLES: Final = {
    "no_leader": [
        "No cluster leader",
        "No cluster leader (1 of 3 voters)",
        "rpc error getting client: 10.0.0.1:8300: No cluster leader",
    ],
    "outcome_unknown": ["leadership lost while committing log"],
    "no_servers": ["No known Consul servers"],
    "server_unreachable": ["rpc error getting client: failed to get conn: EOF"],
    "no_path_to_datacenter": ["No path to datacenter"],
    "request_limit": [
        "rate limit exceeded, try again later or against a different server",
        "rate limit exceeded, try a different server",
        "RPC rate limit exceeded",
    ],
    "leader_request_limit": ["rate limit exceeded for operation that can only be performed by the leader, try again later"],
    "certificate_limit": ["Rate limit reached, try again later"],
    "request_budget": ["too many requests in flight: the agent is short of memory, and 10.0.0.1 holds the most, for KVS.Get"],
    "low_memory": ["not enough memory for new data: a server uses 76% of its memory limit, expected less than 75%"],
    "permission_denied": [
        "Permission denied",
        "Permission denied: anonymous token lacks permission 'key:read' on \"ACL not found\"",
    ],
    "credentials_refused": ['Permission denied: login with auth method "k8s": the bearer token is not a JWT'],
    "token_unknown": ["ACL not found", "token has expired: ACL not found"],
    "token_unchecked": ["Permission denied: the token cannot be checked, because no server responds (No cluster leader)."],
    "acl_object_missing": ["binding rule does not exist: ACL not found", 'ACL not found: auth method "k8s" not found'],
    "needs_bootstrap": ["ACL system must be bootstrapped before making any requests that require authorization: ACL not found"],
    "already_bootstrapped": ["ACL bootstrap no longer allowed (reset index: 15)"],
    "acl_disabled": ["ACL support disabled"],
    "endpoint_blocked": ["Endpoint is blocked by agent configuration"],
    "unknown_method": ["rpc: can't find method Health.Subscribe", "rpc: can't find service History.Read"],
    "capability_unavailable": ['feature "origin" is not available until all servers support it: upgrade and start these servers'],
    "mesh_disabled": ["Connect must be enabled in order to use this endpoint"],
    "peering_disabled": [
        "peering must be enabled to use this endpoint: set peering.enabled on all servers",
        "rpc error: code = FailedPrecondition desc = peering must be enabled to use this endpoint",
    ],
    "unknown_entry_kind": ["invalid config entry kind: mesh", "invalid config entry kind: ACL not found"],
    "needs_intention_id": [
        "Invalid Intention operation 'upsert'",
        "Intention lookup failed: index error: UUID must be 36 characters",
    ],
    "query_not_found": ["Query not found"],
    "intention_not_found": ["Intention not found"],
    "not_registered": ["Unknown service 'web'", "Unknown check ID 'ttl'"],
    "index_stale": ['failed to set check "c" on node "n1", index is stale'],
    "invalid_archive": ["failed to read snapshot file: EOF"],
    "invalid_argument": [
        "Invalid access level for key resource: x",
        "failed intention lookup: index error: UUID must be 36 characters",
    ],
    "across_key_groups": ["Invalid transaction: a transaction cannot span key groups, and it has two"],
}
ERROR_TEXTS: Final = [text for texts in ERROR_SAMPLES.values() for text in texts]
