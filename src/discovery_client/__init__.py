"""Library for Python services that use an agent: that of discovery, or Consul's. See docs/guides/python.md.

It uses only the HTTP API, and imports nothing of the agent.
"""

from .clients import AsyncClient, Client
from .connection import Response
from .elections import AsyncElection, Election
from .errors import AgentError, AgentUnavailable, ApiError, ClientClosed, PermissionDenied
from .frameworks import RegistrationMiddleware, register_wsgi
from .keys import Entry
from .locks import HeldLock, LockConflict, LockLost
from .registration import Service
from .resolver import Resolver
from .services import Address, Instance, NoInstance
from .settings import LiveSettings

__all__ = [
    "Address",
    "AgentError",
    "AgentUnavailable",
    "ApiError",
    "AsyncClient",
    "AsyncElection",
    "Client",
    "ClientClosed",
    "Election",
    "Entry",
    "HeldLock",
    "Instance",
    "LiveSettings",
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
