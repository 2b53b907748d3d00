"""The fields that the exceptions in `validation/sizes.py` apply to."""

import inspect
from collections import defaultdict
from typing import Any, Final, get_args

import msgspec

from discovery.model.definitions import ServiceSpec
from discovery.validation import sizes
from tests.framework.schema import METHODS

EXEMPTED: Final = {
    "accessor_ids": "TokenBatchReadRequest",
    "args": "CheckSpec",
    "arguments": "EnvoyExtension",
    "bearer_token": "LoginParams",
    "body": "CheckDefinition CheckSpec",
    "CaConfiguration.state": "CaConfiguration",
    "code": "CallbackParams",
    "config": "AuthMethod AutopilotSetRequest CaConfiguration CaConfigurationRequest Proxy Upstream",
    "csr": "CaSignRequest",
    "cursor": "ChunkRequest HistoryRequest KeyListRequest",
    "description": "AclPolicy AclRole AclToken AuthMethod BindingRule Intention",
    "entry": "ConfigEntryRequest",
    "error": "CommandResult Coordinate",
    "filter": "QueryOptions",
    "fold_below": "RecentChangesRequest",
    "header": "CheckDefinition CheckSpec",
    "HealthCheck.check_id": "HealthCheck",
    "HealthCheck.name": "HealthCheck",
    "http": "CheckDefinition CheckSpec",
    "IntentionQueryMatch.entries": "IntentionQueryMatch",
    "json_format": "AccessLogs",
    "kept": "ErasuresRequest",
    "key": "DirEntry EraseRequest GossipKey HistoryRequest KeyRequest KeyringRequest SplitRequest",
    "key_prefix": "ChangesRequest",
    "notes": "CheckSpec HealthCheck",
    "ops": "TxnReadRequest TxnRequest",
    "output": "CheckRun HealthCheck",
    "peering_token": "EstablishRequest",
    "permissions": "Intention",
    "policy_ids": "PolicyBatchRequest",
    "prefix": "CreateRequest DeletePartRequest DeleteRequest HistoryRequest KeyListRequest KeySearchRequest KeyValuesRequest "
    "PartRequest UpdateRequest",
    "prefixes": "CopyRequest ErasuresRequest KeyChangesRequest",
    "reason": "AgentCommand",
    "RegisterRequest.checks": "RegisterRequest",
    "registrations": "RegisterManyRequest",
    "role_ids": "RoleBatchRequest",
    "rules": "AclPolicy AclToken LegacyToken",
    "script_args": "CheckDefinition CheckSpec",
    "selector": "BindingRule",
    "ServiceSpec.checks": "ServiceSpec",
    "sidecar_service": "Connect",
    "start": "KeyValuesRequest Span",
    "switched_by": "DeregisterRequest RegisterRequest",
    "text_format": "AccessLogs",
    "token": "CheckSpec LivenessReport PreparedQuery Request ServiceSpec",
}
"""For each name in the tables of exceptions, the types in requests that declare such a field. Subclasses are not listed."""


def add_structs(kind: Any, found: set[type[msgspec.Struct]]) -> None:
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct) and kind not in found:
        found.add(kind)
        for field in msgspec.structs.fields(kind):
            add_structs(field.type, found)
    for part in get_args(kind):
        add_structs(part, found)


def test_exceptions_apply_only_to_the_listed_fields() -> None:
    structs: set[type[msgspec.Struct]] = set()
    for root in (ServiceSpec, *(method.request_type for method in METHODS.values())):
        add_structs(root, structs)
    names = {*sizes._TEXT_LIMITS, *sizes._ITEM_LIMITS, *sizes._UNLIMITED}
    owners = defaultdict(set)
    for kind in structs:
        for field in kind.__struct_fields__:
            for name in names & {field, f"{kind.__name__}.{field}"}:
                declaring = next(base for base in reversed(kind.__mro__) if field in inspect.get_annotations(base))
                owners[name].add(declaring.__name__)
    assert {name: owners[name] for name in names} == {name: set(types.split()) for name, types in EXEMPTED.items()}, (
        "A field has a different limit because of its name. If that is intended, add its type to EXEMPTED. "
        "Otherwise rename the field, or name the other fields as Type.field in validation/sizes.py."
    )
