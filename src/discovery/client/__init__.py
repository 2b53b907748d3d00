"""Library for Python services that use an agent: this one, or Consul's. See docs/python-client.md.

It uses only the HTTP API, and imports nothing of the agent.
"""

from .agent import Agent, AgentError, AgentUnavailable, ApiError, PermissionDenied, Response
from .frameworks import register_aiohttp, register_asgi, register_wsgi
from .locks import HeldLock, LockConflict, LockLost, lock
from .registration import Service
from .resolver import NoInstance, Resolver
from .watches import Entry, Instance, watch_key, watch_prefix, watch_service

__all__ = [
    "Agent",
    "AgentError",
    "AgentUnavailable",
    "ApiError",
    "Entry",
    "HeldLock",
    "Instance",
    "LockConflict",
    "LockLost",
    "NoInstance",
    "PermissionDenied",
    "Resolver",
    "Response",
    "Service",
    "lock",
    "register_aiohttp",
    "register_asgi",
    "register_wsgi",
    "watch_key",
    "watch_prefix",
    "watch_service",
]
