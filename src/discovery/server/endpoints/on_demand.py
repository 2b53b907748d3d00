"""Endpoints that are not needed during the start. They are collected here, so that one import loads them all later."""

from discovery.features.mesh.rpc.intentions import IntentionEndpoints
from discovery.features.mesh.rpc.mesh_configuration import MeshConfigurationEndpoint

from .access_decisions import AccessRecordEndpoints
from .event import EventEndpoint
from .event_stream import EventStreamEndpoint
from .keyrings import KeyringEndpoint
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
