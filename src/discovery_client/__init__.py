"""Library for Python services that use an agent: that of discovery, or Consul's. See docs/python-client.md.

It uses only the HTTP API, and imports nothing of the agent.
"""

from .clients import AsyncClient, Client
from .connection import AgentError, AgentUnavailable, ApiError, PermissionDenied, Response
from .elections import AsyncElection, Election
from .frameworks import RegistrationMiddleware, register_wsgi
from .keys import Entry
from .locks import HeldLock, LockConflict, LockLost
from .registration import Service
from .resolver import Resolver
from .services import Address, Instance, NoInstance

__all__ = [
    "Address",
    "AgentError",
    "AgentUnavailable",
    "ApiError",
    "AsyncClient",
    "AsyncElection",
    "Client",
    "Election",
    "Entry",
    "HeldLock",
    "Instance",
    "LockConflict",
    "LockLost",
    "NoInstance",
    "PermissionDenied",
    "RegistrationMiddleware",
    "Resolver",
    "Response",
    "Service",
    "register_wsgi",
]
