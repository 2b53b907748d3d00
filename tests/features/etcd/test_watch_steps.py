"""Size of the steps in which events are encoded."""

import pytest

from discovery.features.etcd.api.watching.events import Event, EventOptions, RangeEvents
from discovery.features.etcd.state.pairs import make_pair


@pytest.mark.parametrize(("value_bytes", "steps"), [(100, 2), (64 * 1024, 128)])
def test_small_events_share_a_step_and_large_ones_do_not(value_bytes: int, steps: int) -> None:
    events = [Event(make_pair(b"%d" % number, 1, 1, 1, bytes(value_bytes), 0), None) for number in range(128)]
    assert len(list(RangeEvents(events).select(1, EventOptions()))) == steps
