"""Each configuration key that claims an effect has a test that observes it (`tests/framework/plugins/effects.py`)."""

from collections.abc import Iterator
from typing import Any, get_args

import msgspec

from discovery.config.definitions import SHAPES
from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.model.records import (
    CheckDefinition,
    HealthCheck,
    Locality,
    Node,
    NodeService,
    ServiceAddress,
    ServicePort,
    Weights,
)
from discovery.model.rpc.requests import RegisterRequest
from tests.framework.plugins.effects import find_marked_tests, list_applied_keys

REGISTRATIONS: dict[str, type[msgspec.Struct]] = {
    "service": ServiceSpec,
    "check": CheckSpec,
    "registration": RegisterRequest,
    "node": Node,
    "catalog-service": NodeService,
    "catalog-check": HealthCheck,
}
PARTS = (CheckDefinition, Locality, ServiceAddress, ServicePort, Weights)
MESH_FIELDS = {"Proxy", "Connect"}
"""Fields whose content has its own tests, in `features/mesh`."""
OUTPUT_FIELDS = {"CreateIndex", "ModifyIndex", "StatusChangedAt", "ServiceTags", "LocallyRegisteredAsSidecar"}
"""Fields that describe a stored record. Clients write back what they have read, so these cause no warning."""


def test_each_key_with_an_effect_has_a_test_of_it() -> None:
    untested = [key for key in list_applied_keys() if key not in find_marked_tests()]
    assert not untested, (
        f"{' '.join(untested)}: add a test with the mark effect_of to the matching file in tests/agents/config_keys/, "
        "or list the key as one without effect in src/discovery/config/schema.py"
    )


def test_marks_name_only_keys_with_an_effect() -> None:
    marked_keys = {setting for setting in find_marked_tests() if "/" not in setting}
    assert marked_keys - set(list_applied_keys()) == set()


def list_registration_fields(kind: type[msgspec.Struct], prefix: str) -> Iterator[str]:
    for field in msgspec.structs.fields(kind):
        if part := find_part(field.type):
            yield from list_registration_fields(part, f"{prefix}{field.encode_name}.")
        elif field.encode_name not in MESH_FIELDS | OUTPUT_FIELDS:
            yield prefix + field.encode_name.replace("H2PINGUse", "H2PingUse")


def find_part(kind: Any) -> type[msgspec.Struct] | None:
    return kind if kind in PARTS else next(filter(None, map(find_part, get_args(kind))), None)


def test_each_field_of_a_registration_has_a_test_of_its_effect_or_warning() -> None:
    fields = {field for owner, kind in REGISTRATIONS.items() for field in list_registration_fields(kind, f"{owner}/")}
    assert fields - find_marked_tests().keys() == set(), "add a test to tests/agents/config_keys/test_registrations.py"


def test_files_can_set_each_field_of_a_definition() -> None:
    assert SHAPES["service"].keys() >= set(ServiceSpec.__struct_fields__)
    # Files have these two as `id` and `args`.
    assert SHAPES["check"].keys() >= set(CheckSpec.__struct_fields__) - {"check_id", "script_args"}
