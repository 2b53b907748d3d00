"""Autopilot configuration (reference: HTTP API 11)."""

from discovery.model import commands as c
from discovery.model.records import AutopilotConfig

from .store_helpers import StoreHarness


def test_autopilot_configuration_can_be_set_with_cas() -> None:
    harness = StoreHarness()
    assert harness.store.autopilot.get().value is None
    assert harness.apply(c.AutopilotChange(AutopilotConfig(min_quorum=3, modify_index=77), cas=True)) is False
    assert harness.apply(c.AutopilotChange(AutopilotConfig(min_quorum=3))) is True
    found = harness.store.autopilot.get().value
    assert found is not None
    assert (found.min_quorum, found.create_index, found.modify_index) == (3, 2, 2)
    assert harness.apply(c.AutopilotChange(AutopilotConfig(min_quorum=5, modify_index=1), cas=True)) is False
    assert harness.apply(c.AutopilotChange(AutopilotConfig(min_quorum=5, modify_index=2), cas=True)) is True
    found = harness.store.autopilot.get().value
    assert found is not None
    assert (found.min_quorum, found.create_index, found.modify_index) == (5, 2, 4)
