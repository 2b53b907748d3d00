"""Failures of requests."""


class AgentError(Exception):
    """Failure of a request to the agent."""


class AgentUnavailable(AgentError):
    """Request without a response: the connection failed, or the time ran out. A write may have taken effect."""


class ApiError(AgentError):
    """Response with an error status."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(status, text)
        self.status = status
        self.text = text

    def __str__(self) -> str:
        return f"the agent responded with status {self.status}: {self.text}"


class PermissionDenied(ApiError):
    """Response with status 403: the token is unknown or is missing a permission."""


class TokenInTransition(PermissionDenied):
    """Rejection of a token that is probably being replaced."""


class ClientClosed(AgentError):
    """Wait that `close` of its client has ended."""


def is_temporary(error: AgentError) -> bool:
    """Return whether the same request may succeed later."""
    if isinstance(error, AgentUnavailable | TokenInTransition):
        return True
    return isinstance(error, ApiError) and (error.status == 429 or error.status >= 500)
