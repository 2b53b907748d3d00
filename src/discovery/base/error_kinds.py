"""Kinds of errors. Code must test an error's kind and not its text, because the text may quote a client's input.

An error gets its kind where it is raised. RPC replies carry the kind, and an agent that forwards an error keeps it. For errors
that arrive without a kind, see `error_texts`.
"""

from enum import StrEnum, auto


class ErrorKind(StrEnum):
    """Cause of an error that some caller handles in a special way.

    The names are sent between agents, so a name must never change after a release.
    """

    OTHER = auto()
    """Any other error, including one whose kind only a later release knows."""

    # --- Availability ---
    NO_LEADER = auto()
    """The cluster has no leader. The request was not executed, so an agent may repeat it."""
    OUTCOME_UNKNOWN = auto()
    NO_SERVERS = auto()
    SERVER_UNREACHABLE = auto()
    NO_PATH_TO_DATACENTER = auto()
    REQUEST_LIMIT = auto()
    LEADER_REQUEST_LIMIT = auto()
    CERTIFICATE_LIMIT = auto()
    REQUEST_BUDGET = auto()
    """An agent has rejected a request because its caller holds too many. The request had no effect."""
    LOW_MEMORY = auto()
    """The leader has rejected a write before the log, because the servers are short of memory."""

    # --- Access ---
    PERMISSION_DENIED = auto()
    UNCLEAN_KEY_DENIED = auto()
    """A key such as `a//b` exists, and the token may read only one of `a//b` and `a/b`. Consul has no such error."""
    CREDENTIALS_REFUSED = auto()
    """An auth method could not verify the credentials of a login."""
    TOKEN_UNKNOWN = auto()
    TOKEN_UNCHECKED = auto()
    """Temporary rejection by an agent that cannot find out whether the token is valid."""
    ACL_OBJECT_MISSING = auto()
    """The token, policy, role, auth method or binding rule that the request names does not exist."""
    NEEDS_BOOTSTRAP = auto()
    ALREADY_BOOTSTRAPPED = auto()
    ACL_DISABLED = auto()
    ENDPOINT_BLOCKED = auto()

    # --- What a server does not support ---
    UNKNOWN_METHOD = auto()
    CAPABILITY_UNAVAILABLE = auto()
    MESH_DISABLED = auto()
    PEERING_DISABLED = auto()
    UNKNOWN_ENTRY_KIND = auto()
    NEEDS_INTENTION_ID = auto()
    """The server runs Consul 1.8, which finds an intention only by its ID, and not by the names of its services."""

    # --- Batches. Only our agents exchange them, so these kinds need no pattern in `error_texts`. ---
    METHOD_NOT_BATCHED = auto()
    MALFORMED_BATCH = auto()
    SEND_ALONE = auto()

    # --- Contents of a request ---
    QUERY_NOT_FOUND = auto()
    INTENTION_NOT_FOUND = auto()
    NOT_REGISTERED = auto()
    INDEX_STALE = auto()
    """A check-and-set in a transaction has failed."""
    INVALID_ARCHIVE = auto()
    INVALID_ARGUMENT = auto()
    """The request is invalid, but Consul's servers report this without an HTTP status that says so."""
    ACROSS_KEY_GROUPS = auto()


UNKNOWN_TOKEN_KINDS = frozenset({ErrorKind.TOKEN_UNKNOWN, ErrorKind.ACL_OBJECT_MISSING, ErrorKind.NEEDS_BOOTSTRAP})
REFUSAL_KINDS = UNKNOWN_TOKEN_KINDS | {
    ErrorKind.PERMISSION_DENIED,
    ErrorKind.UNCLEAN_KEY_DENIED,
    ErrorKind.CREDENTIALS_REFUSED,
    ErrorKind.TOKEN_UNCHECKED,
}
"""Kinds that reject a request because of a token. Their status is 403."""
OUTAGE_KINDS = frozenset({ErrorKind.NO_LEADER, ErrorKind.NO_SERVERS, ErrorKind.SERVER_UNREACHABLE})
"""Kinds which show that no server can answer, whatever the request is."""
UNAVAILABLE_KINDS = frozenset({ErrorKind.CAPABILITY_UNAVAILABLE, ErrorKind.UNKNOWN_METHOD})
"""Kinds which show that a server is too old for a request."""
