"""Messages between the agent and its SQL process."""

import msgspec

from discovery.transport.tls import PortableTls


class _Message(msgspec.Struct, frozen=True, tag=True):
    pass


class Settings(_Message, frozen=True, kw_only=True):
    """The first message. It is repeated after a reload, and when a certificate is renewed."""

    has_acls: bool
    tls: PortableTls
    statement_timeout_seconds: float
    max_memory_bytes: int
    max_connections: int
    idle_timeout_seconds: float = 0
    idle_transaction_timeout_seconds: float = 0


class Login(_Message, frozen=True):
    """Request to check a token. If it is valid, the agent watches it until `Unwatch` or `Revoked`."""

    number: int
    token: str


class LoginResult(_Message, frozen=True):
    number: int
    accessor: str = ""
    error: str = ""
    """Empty: the token is valid."""
    is_unknown: bool = False
    """Whether the error is that no such token exists."""
    is_operator: bool = False


class Unwatch(_Message, frozen=True):
    token: str


class Changed(_Message, frozen=True):
    """The permissions of a token have changed."""

    token: str
    is_operator: bool


class Revoked(_Message, frozen=True):
    """The HTTP API does not accept a token any more."""

    token: str
    reason: str


class Executed(_Message, frozen=True):
    """A worker thread has processed the messages that a client has sent together."""

    client: str
    accessor: str
    seconds: float


class Connections(_Message, frozen=True):
    count: int


type ToProcess = Settings | LoginResult | Changed | Revoked
type ToAgent = Login | Unwatch | Executed | Connections
