"""Errors that packages pass to each other. Each has Consul's text, which clients match, an HTTP status and a kind."""

from .error_kinds import REFUSAL_KINDS, ErrorKind
from .error_texts import find_kind


class DiscoveryError(Exception):
    """Expected failure that is reported to the client. `status` is the HTTP status of the response."""

    status = 500
    kind = ErrorKind.OTHER

    def __init__(self, text: str, *, status: int | None = None, kind: ErrorKind | None = None) -> None:
        super().__init__(text)
        self.text = text
        if kind is not None:
            self.kind = kind
        if status is not None:
            self.status = status


class RequestFailed(DiscoveryError):
    """Request that could not be executed. If the client is the cause, raise `InvalidRequest`."""


class InvalidRequest(RequestFailed):
    """Request that was not executed because of a mistake of the client. Consul returns 500 for many of these."""

    status = 400


class NameTaken(InvalidRequest):
    """Error for an ACL policy or role whose name is already in use.

    Its status is 500, because consul-k8s updates the existing object only after that status.
    """

    status = 500


class NotFound(DiscoveryError):
    """Request for an object that does not exist."""

    status = 404


class TooLarge(DiscoveryError):
    """Request with a body or a number of operations over the limit."""

    status = 413


NEWER_FORMAT_ADVICE = "use the release that wrote it, or a later one (docs/operations/upgrade.md)"


class NewerFormat(RequestFailed):
    """Error for data in a format that only a later release can read."""


class RemoteError(RequestFailed):
    """Error that another server returned, with the prefix that Consul adds to errors of forwarded calls.

    The prefix appears once, so that the text does not depend on the request's route. Consul sends no `kind`. The kind is then
    derived from the text.
    """

    def __init__(self, text: str, *, status: int | None = None, kind: ErrorKind | None = None) -> None:
        kind = kind or find_kind(text, status or 0)
        text = "rpc error making call: " + text.removeprefix("rpc error making call: ")
        super().__init__(text, status=403 if kind in REFUSAL_KINDS else status, kind=kind)


class Moved(RequestFailed):
    """Request that was not executed, because its Raft group does not currently serve one of its keys. It is safe to repeat.

    After an RPC call, recognize this error by its status (`is_moved`), because it has no `ErrorKind` of its own.
    """

    status = 421


class NoLeader(DiscoveryError):
    """Error for a request that found no leader within the RPC hold timeout.

    `reason` tells the operator why there is no leader, if that is known.
    """

    kind = ErrorKind.NO_LEADER

    def __init__(self, reason: str = "") -> None:
        super().__init__("No cluster leader")
        self.reason = reason

    def __str__(self) -> str:
        """Return the error text with the reason appended, so that client agents receive the reason too.

        Consul's agents still recognize the error, because they search for the text as a substring.
        """
        return f"{self.text} ({self.reason})" if self.reason else self.text


class NoServers(DiscoveryError):
    """Error of a client agent that knows no server to send a request to."""

    kind = ErrorKind.NO_SERVERS

    def __init__(self) -> None:
        super().__init__("No known Consul servers")


class RateExceeded(DiscoveryError):
    """Error for a request that this agent does not send to a server, because that would exceed `limits.rpc_rate`."""

    status = 429

    def __init__(self) -> None:
        super().__init__("RPC rate limit exceeded")


class RequestLimitExceeded(DiscoveryError):
    """Error for a request that exceeds a server's rate limit (`limits.request_limits`).

    The caller may try another server, unless only the leader can execute the request (`needs_leader`).
    """

    def __init__(self, *, needs_leader: bool) -> None:
        if needs_leader:
            text = "rate limit exceeded for operation that can only be performed by the leader, try again later"
        else:
            text = "rate limit exceeded, try again later or against a different server"
        kind = ErrorKind.LEADER_REQUEST_LIMIT if needs_leader else ErrorKind.REQUEST_LIMIT
        super().__init__(text, status=503 if needs_leader else 429, kind=kind)


class TooManyRequests(RequestFailed):
    """Request that had to give way in the agent's budget for a `resource` (`tasks/request_budget.py`)."""

    status = 429
    kind = ErrorKind.REQUEST_BUDGET

    def __init__(self, resource: str, address: str, endpoint: str) -> None:
        super().__init__(
            f"too many requests in flight: the agent is short of {resource}, and {address or 'the socket file'} holds the most, "
            f"for {endpoint}. Retry later, or keep fewer requests open"
        )
        self.resource = resource


class LowMemory(RequestFailed):
    """Write that was not executed, because a server has reached a memory mark. Both arguments are percentages of its limit."""

    status = 503
    kind = ErrorKind.LOW_MEMORY

    def __init__(self, percent: int, mark: int) -> None:
        super().__init__(
            f"not enough memory for new data: a server uses {percent}% of its memory limit, expected less than {mark}%. "
            'Retry after an operator has deleted data or added memory; "discovery doctor" on a server shows what uses it'
        )


class NoPathToDatacenter(DiscoveryError):
    """Error for a request to a datacenter that is neither the local one nor in the WAN gossip pool."""

    kind = ErrorKind.NO_PATH_TO_DATACENTER

    def __init__(self) -> None:
        super().__init__("No path to datacenter")


class OutcomeUnknown(DiscoveryError):
    """Write that may or may not be applied. It must not be retried automatically."""

    kind = ErrorKind.OUTCOME_UNKNOWN

    def __init__(self, text: str = "leadership lost while committing log") -> None:
        super().__init__(text)


class NotStored(RequestFailed):
    """Change of an agent's own state that is in effect, but is not on its disk because of `error`."""

    def __init__(self, error: OSError) -> None:
        super().__init__(
            "outcome unknown: the change is in effect, but a restart would undo it, because it cannot be stored in the data"
            f" directory: {error.strerror}. The agent keeps trying; check its disk, and repeat the request to confirm the change"
        )


class CertificateRateExceeded(DiscoveryError):
    """Request for a certificate over the limit of the CA (`CSRMaxPerSecond`)."""

    status = 429
    kind = ErrorKind.CERTIFICATE_LIMIT

    def __init__(self) -> None:
        super().__init__("Rate limit reached, try again later")


class ViewInvalid(DiscoveryError):
    """Error that ends a subscription, and tells the subscriber to discard the instances that it has received.

    For example, the subscriber's token has changed.
    """

    status = 409


def is_client_status(status: int) -> bool:
    """Return whether an HTTP status is 4xx or 503. These tell the client to correct its request or to try again later."""
    return 400 <= status < 500 or status == 503


def get_client_status(error: object) -> int:
    """Return an error's HTTP status if it is 4xx or 503, and otherwise 0. RPC replies carry this status next to the text."""
    return error.status if isinstance(error, DiscoveryError) and is_client_status(error.status) else 0


def get_kind(error: object) -> ErrorKind:
    """Return the kind of a `DiscoveryError`, or `OTHER` for any other exception or value."""
    return error.kind if isinstance(error, DiscoveryError) else ErrorKind.OTHER


def is_moved(error: object) -> bool:
    """Return whether `error` is `Moved`, including when it was received from another agent."""
    return isinstance(error, DiscoveryError) and error.status == Moved.status


def is_unknown_method(error: DiscoveryError) -> bool:
    """Return whether a server has rejected a call because it does not have the RPC method."""
    return error.kind is ErrorKind.UNKNOWN_METHOD


def is_no_path_error(error: DiscoveryError) -> bool:
    """Return whether `error` is `NoPathToDatacenter`, including when it was received from another agent."""
    return error.kind is ErrorKind.NO_PATH_TO_DATACENTER
