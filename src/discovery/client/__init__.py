"""Library for Python services that use an agent: this one, or Consul's. See docs/python-client.md.

It uses only the HTTP API, and imports nothing of the agent.
"""

from .agent import Agent, AgentError, AgentUnavailable, ApiError, PermissionDenied, Response

__all__ = [
    "Agent",
    "AgentError",
    "AgentUnavailable",
    "ApiError",
    "PermissionDenied",
    "Response",
]
