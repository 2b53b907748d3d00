"""Endpoints that a server does not need to start. It imports this module with the first request for one of them."""

from .access_decisions import AccessRecordEndpoints
from .event import EventEndpoint
from .event_stream import EventStreamEndpoint
from .intentions import IntentionEndpoints
from .keyrings import KeyringEndpoint
from .mesh_configuration import MeshConfigurationEndpoint
from .prepared_queries import PreparedQueryEndpoints, PreparedQueryExecutor
from .register_bulk import BulkRegistrationEndpoint
from .session import SessionEndpoint
from .txn import TxnEndpoint

__all__ = [
    "AccessRecordEndpoints",
    "BulkRegistrationEndpoint",
    "EventEndpoint",
    "EventStreamEndpoint",
    "IntentionEndpoints",
    "KeyringEndpoint",
    "MeshConfigurationEndpoint",
    "PreparedQueryEndpoints",
    "PreparedQueryExecutor",
    "SessionEndpoint",
    "TxnEndpoint",
]
