"""Context variables that describe the request for which a task works."""

from contextvars import ContextVar
from typing import Final

is_request_counted: Final[ContextVar[bool]] = ContextVar("is_request_counted", default=False)
"""Whether the request limits have counted the present HTTP request, before it reached its handler."""
client_address: Final[ContextVar[str]] = ContextVar("client_address", default="")
"""IP address of the client for which a task works. Empty: the task belongs to this agent, or to a Unix socket."""
