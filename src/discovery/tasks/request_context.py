"""Context variables that describe the request for which a task works."""

from contextvars import ContextVar
from typing import Final

is_request_counted: Final[ContextVar[bool]] = ContextVar("is_request_counted", default=False)
"""Whether the current HTTP request was already counted against the request limits before it reached its handler."""
client_address: Final[ContextVar[str]] = ContextVar("client_address", default="")
"""IP address of the client for which a task works. It is empty for the agent's own tasks and for clients on a Unix socket."""
