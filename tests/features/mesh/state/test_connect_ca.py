"""CA in the state store."""

import pytest

from discovery.base.errors import RequestFailed
from discovery.features.mesh.schema import CaChange, CaRoot, CaSerial, StoredCa
from discovery.features.mesh.state import State as MeshState
from discovery.state.store import StateStore
from discovery.syntax.timestamp import Timestamp
from tests.framework.schema import SCHEMA

CA = StoredCa(cluster_id="c", provider="consul", config={"LeafCertTTL": "72h"}, private_key="secret key")
FIRST, SECOND = CaRoot(id="b", active=True), CaRoot(id="a", active=True)


def test_change_applies_only_to_the_expected_version() -> None:
    store = StateStore(SCHEMA)
    assert store.apply([CaChange(CA, [FIRST], 0)]) == [None]
    (refusal,) = store.apply([CaChange(CA, [SECOND], 0)])
    assert isinstance(refusal, RequestFailed)
    assert refusal.text == "could not atomically update roots and config"
    assert [root.id for root in store.feature(MeshState).connect_ca.roots().value] == ["b"]


def test_index_of_the_roots_rises_only_if_they_change() -> None:
    store = StateStore(SCHEMA)
    store.apply([CaChange(CA, [FIRST], 0)])
    watch = store.watches.watch(store.feature(MeshState).connect_ca.roots().topics)
    store.apply([CaChange(CA, [FIRST], 1)])
    assert (store.feature(MeshState).connect_ca.roots().index, watch.fired) == (1, False)
    retired = CaRoot(id="b", active=False, rotated_out_at=Timestamp(5))
    store.apply([CaChange(CA, [retired, SECOND], 2)])
    roots = store.feature(MeshState).connect_ca.roots()
    assert (roots.index, watch.fired) == (3, True)
    assert [(root.id, root.create_index, root.modify_index) for root in roots.value] == [("a", 3, 3), ("b", 1, 3)]
    store.apply([CaChange(CA, [SECOND], 3)])
    assert [root.id for root in store.feature(MeshState).connect_ca.roots().value] == ["a"]


def test_index_of_the_settings_rises_only_if_they_change() -> None:
    store = StateStore(SCHEMA)
    store.apply([CaChange(StoredCa(cluster_id="c", provider="consul", config={}), [], 0)])
    store.apply([CaChange(StoredCa(cluster_id="c", provider="consul", config={}, private_key="secret"), [FIRST], 1)])
    ca = store.feature(MeshState).connect_ca.ca().value
    assert ca is not None
    assert (ca.create_index, ca.modify_index, ca.version) == (1, 1, 2)
    store.apply([CaChange(CA, [FIRST], 2)])
    changed = store.feature(MeshState).connect_ca.ca().value
    assert changed is not None
    assert (changed.create_index, changed.modify_index, changed.version) == (1, 3, 3)


def test_serial_numbers_are_unique_and_change_nothing() -> None:
    store = StateStore(SCHEMA)
    assert store.apply([CaSerial(), CaSerial()]) == [1, 2]
    assert store.feature(MeshState).connect_ca.ca().value is None


def test_snapshot_contains_the_ca() -> None:
    store, restored = StateStore(SCHEMA), StateStore(SCHEMA)
    store.apply([CaChange(CA, [FIRST], 0)])
    restored.restore(store.capture().chunks())
    assert restored.feature(MeshState).connect_ca.ca() == store.feature(MeshState).connect_ca.ca()
    assert restored.feature(MeshState).connect_ca.roots() == store.feature(MeshState).connect_ca.roots()


@pytest.mark.parametrize("text", [repr(CA), str(CA), repr(CaChange(CA, [], 0))])
def test_private_key_is_not_part_of_texts(text: str) -> None:
    assert "secret" not in text
