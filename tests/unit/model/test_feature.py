"""The schema: what it rejects, and when a store loads the state of a feature."""

from typing import Any

import pytest

from discovery.features.etcd.state import State as EtcdState
from discovery.model import commands as c
from discovery.model.capabilities import Capability
from discovery.model.commands import Command
from discovery.model.feature import Feature, Schema
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import Empty
from discovery.state.features import import_state
from discovery.state.store import StateStore
from tests.framework.schema import SCHEMA


class Clash(Command[None], tag=19, frozen=True):
    pass


@pytest.mark.parametrize(
    ("fields", "what"),
    [
        ({"commands": (Clash,)}, "command tag 19"),
        ({"methods": (Method("KVS.Get", Empty, Empty),)}, "RPC method KVS.Get"),
        ({"sections": {2: ("other", str)}}, "section number 2"),
        ({"sections": {200: ("kv", str)}}, "section kv"),
        ({"capabilities": (Capability("etcd"),)}, "capability etcd"),
        ({"paths": ("/v1/other", "/v1/other")}, "path /v1/other"),
    ],
)
def test_second_declaration_is_refused(fields: dict[str, Any], what: str) -> None:
    with pytest.raises(ValueError, match=f"{what} is declared twice"):
        Schema([*SCHEMA.features, Feature("other", **fields)])


@pytest.mark.parametrize("feature", [each for each in SCHEMA.features if each.commands], ids=lambda feature: feature.name)
def test_read_of_a_feature_does_not_change_the_snapshot(feature: Feature) -> None:
    """Each server creates the state of a feature at another time."""
    store = StateStore(SCHEMA)
    store.feature(import_state(feature))
    assert list(store.capture().chunks()) == list(StateStore(SCHEMA).capture().chunks())


def test_restore_without_data_of_a_feature_does_not_begin_to_use_it() -> None:
    store = StateStore(SCHEMA)
    store.feature(EtcdState)
    assert store.apply([c.RestoreChunk("id", b"".join(store.capture().chunks()), last=True)]) == [None]
    assert (store.feature(EtcdState).store, store.used_capabilities) == (None, set())
