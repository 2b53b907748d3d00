"""The only module that searches the texts of errors. It finds the kind of an error that has arrived without one.

Consul's servers send no kind. Neither do HTTP responses and the results of a transaction, which have Consul's form. A text may
quote names that the client has chosen, so a pattern must match from the start of the text, after the prefixes that forwarding
agents add. For example:

1. A client creates a session with the check `No cluster leader`.
2. A follower of Consul replies `rpc error making call: Missing check 'No cluster leader' registration`.
3. The text after the prefix begins with `Missing check`, so the kind is `OTHER`. A search in the whole text would find
   `NO_LEADER`, and the agent would repeat the write.
"""

import re
from typing import Final

from .error_kinds import ErrorKind

_FORWARDING: Final = re.compile(r"\A(?:rpc error(?: making call)?: (?:code = \w+ desc = )?)+")
_CONTEXT: Final = r"(?:[\w -]{1,200}: ){0,16}"
"""Pattern for the prefixes that Consul puts before the cause of an error, such as `token has expired: `.

These prefixes contain no quotes, while most names in errors are quoted. The limits on length and number keep the match fast for a
long error that repeats a request.
"""
_ACL_OBJECT: Final = "(?:token|policy|role|binding rule|auth method)"

_PROBLEMS: Final = {
    ErrorKind.NOT_REGISTERED: r"Unknown (?:service|check) (?:ID )?['\"]",
    ErrorKind.UNKNOWN_ENTRY_KIND: "invalid config entry kind: ",
    ErrorKind.NEEDS_INTENTION_ID: r"Invalid Intention operation|Intention lookup failed|Cannot \w+ non-existent intention",
    ErrorKind.INVALID_ARCHIVE: "failed (?:to read|to decode|checking integrity of) snapshot",
    ErrorKind.INVALID_ARGUMENT: f"Invalid access level for |Invalid ACL resource requested: |{_CONTEXT}UUID must be ",
    ErrorKind.ACROSS_KEY_GROUPS: "Invalid transaction: a transaction cannot span key groups",
}
"""Patterns of the only kinds that an error with status 400 can have."""

_FAILURES: Final = {
    ErrorKind.NO_LEADER: r"(?:rpc error getting client: \S+: )?No cluster leader(?: \(.*\))?$",
    ErrorKind.OUTCOME_UNKNOWN: "leadership lost while committing log$",
    ErrorKind.NO_SERVERS: "No known Consul servers$",
    ErrorKind.SERVER_UNREACHABLE: "rpc error getting client: ",
    ErrorKind.NO_PATH_TO_DATACENTER: "No path to datacenter$",
    ErrorKind.REQUEST_LIMIT: "rate limit exceeded, try (?:again later or against )?a different server$|RPC rate limit exceeded$",
    ErrorKind.LEADER_REQUEST_LIMIT: "rate limit exceeded for operation that can only be performed by the leader, ",
    ErrorKind.CERTIFICATE_LIMIT: "Rate limit reached, try again later$",
    ErrorKind.REQUEST_BUDGET: "too many requests in flight: ",
    ErrorKind.LOW_MEMORY: "not enough memory for new data: ",
    ErrorKind.ALREADY_BOOTSTRAPPED: "(?:raft apply failed: )?ACL bootstrap no longer allowed",
    ErrorKind.ACL_DISABLED: "ACL support disabled$",
    ErrorKind.ENDPOINT_BLOCKED: "Endpoint is blocked by agent configuration$",
    ErrorKind.UNKNOWN_METHOD: "rpc: can't find (?:method|service) ",
    ErrorKind.CAPABILITY_UNAVAILABLE: r'feature "[\w-]+" is not available until all servers support it',
    ErrorKind.MESH_DISABLED: "Connect must be enabled",
    ErrorKind.PEERING_DISABLED: "peering must be enabled",
    ErrorKind.QUERY_NOT_FOUND: "Query not found$",
    ErrorKind.INTENTION_NOT_FOUND: "Intention not found$",
    ErrorKind.INDEX_STALE: r'failed to (?:set|delete) \w+ ".*", index is stale$',
    # These allow any context, because an agent that overlooks a rejection may continue to use a cached response.
    ErrorKind.TOKEN_UNCHECKED: "Permission denied: the token cannot be checked",
    ErrorKind.CREDENTIALS_REFUSED: 'Permission denied: login with auth method "',
    ErrorKind.PERMISSION_DENIED: f"{_CONTEXT}Permission denied",
    ErrorKind.NEEDS_BOOTSTRAP: r"ACL system must be bootstrapped [\w ]+: ACL not found$",
    ErrorKind.ACL_OBJECT_MISSING: f"(?:Requested )?{_ACL_OBJECT} does not exist: ACL not found$|ACL not found: auth method ",
    ErrorKind.TOKEN_UNKNOWN: f"{_CONTEXT}ACL not found$",
}
"""Patterns of the kinds that an error with status 400 cannot have. The first pattern that matches decides."""

NO_INCOMING_CONNECTIONS: Final = "none of them connects to this server"
"""Phrase in a "No cluster leader" error. From it, the `doctor` command concludes that the server's port is closed."""

_KINDS: Final = {kind.value: kind for kind in ErrorKind}


def read_kind(name: str, text: str, status: int = 0) -> ErrorKind:
    """Return the kind of an error in an RPC reply.

    `name` is the name of the kind, as the server sent it. If it is empty, the kind is derived from `text` and `status`.
    """
    return _KINDS.get(name, ErrorKind.OTHER) if name else find_kind(text, status)


def find_kind(text: str, status: int = 0) -> ErrorKind:
    """Return the kind of an error from its text. `status` is its HTTP status, or 0 if that is unknown."""
    cause = _FORWARDING.sub("", text, count=1)
    patterns = _PROBLEMS if status == 400 else _PROBLEMS | _FAILURES
    return next((kind for kind, pattern in patterns.items() if re.match(pattern, cause, re.DOTALL)), ErrorKind.OTHER)


def is_from_consul(text: str, own_method: str) -> bool:
    """Return whether an error text shows that the server runs Consul.

    `own_method` is the called RPC method. All our releases have it, so a server that cannot find it must be Consul.
    """
    return text.startswith(f"rpc: can't find method {own_method}")


def reports_closed_port(text: str) -> bool:
    """Return whether a "No cluster leader" error says that no other server connects to the replying server."""
    return find_kind(text) is ErrorKind.NO_LEADER and NO_INCOMING_CONNECTIONS in text


def reports_unreachable_server(text: str) -> bool:
    """Return whether a "No cluster leader" error says that the replying server cannot reach another server."""
    return find_kind(text) is ErrorKind.NO_LEADER and "cannot be reached" in text


def reports_unknown_field(text: str, field: str) -> bool:
    """Return whether an agent has rejected a request body because it does not know `field`."""
    return text == f'Request decode failed: json: unknown field "{field}"'


def find_reset_index(text: str) -> str | None:
    """Return the reset index from the error text of a rejected ACL bootstrap, or None for any other text.

    An operator needs this index to allow another bootstrap.
    """
    found = re.match(rf"{_CONTEXT}ACL bootstrap no longer allowed \(reset index: (\d+)\)", text)
    return found[1] if found else None
