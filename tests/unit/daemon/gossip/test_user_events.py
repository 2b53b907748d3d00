"""User events: filters, encoding, and waiting for the next event."""

import asyncio

import msgpack
import pytest

from discovery.base.errors import RequestFailed
from discovery.daemon.gossip.user_events import EVENT_PREFIX, UserEvents, create_event, decode_event, encode_event
from discovery.model.agent import AgentService, UserEvent


def receive_event(event: UserEvent, *services: AgentService) -> list[str]:
    events = UserEvents("node-1", lambda: services)
    events.receive(EVENT_PREFIX + event.name, encode_event(create_event(event)), 7)
    return [each.name for each in events.events()]


@pytest.mark.parametrize(
    ("event", "matches"),
    [
        (UserEvent(name="deploy"), True),
        (UserEvent(name="deploy", node_filter="^node-"), True),
        (UserEvent(name="deploy", node_filter="^NODE-1$", service_filter="^Web$", tag_filter="V1"), True),
        (UserEvent(name="deploy", node_filter="other"), False),
        (UserEvent(name="deploy", service_filter="we"), True),
        (UserEvent(name="deploy", service_filter="^db$"), False),
        (UserEvent(name="deploy", service_filter="web", tag_filter="v1"), True),
        (UserEvent(name="deploy", service_filter="web", tag_filter="v2"), False),
    ],
)
def test_event_filters_match_node_service_and_tag(event: UserEvent, matches: bool) -> None:
    assert receive_event(event, AgentService(id="web", tags=["v1"])) == (["deploy"] if matches else [])


def test_internal_and_invalid_events_are_ignored() -> None:
    events = UserEvents("node-1", list)
    events.receive("consul:new-leader", b"s1", 1)
    events.receive(EVENT_PREFIX + "x", b"\xc1garbage", 2)
    assert events.events() == []


@pytest.mark.parametrize("key", ["ID", "n", "p", "nf", "sf", "tf", "v"])
@pytest.mark.parametrize("value", [1.5, [1], {"a": 1}, msgpack.ExtType(1, b"")], ids=repr)
def test_event_with_a_field_of_another_type_is_ignored(key: str, value: object) -> None:
    document = msgpack.unpackb(encode_event(create_event(UserEvent(name="deploy"))))
    assert decode_event(msgpack.packb(document | {key: value})) is None


@pytest.mark.parametrize("event_id", ["", "x", "0" * 16])
def test_event_whose_id_gives_no_index_is_ignored(event_id: str) -> None:
    assert decode_event(encode_event(UserEvent(id=event_id, name="deploy"))) is None


def test_event_keeps_all_fields_and_its_lamport_time() -> None:
    created = create_event(UserEvent(name="deploy", payload=b"\x00\xff", node_filter="n"))
    assert decode_event(encode_event(created)) == created
    events = UserEvents("n", list)
    events.receive(EVENT_PREFIX + "deploy", encode_event(created), 42)
    assert events.events()[0].l_time == 42


def test_only_latest_256_events_are_stored() -> None:
    events = UserEvents("n", list)
    for number in range(300):
        events.receive(EVENT_PREFIX + str(number), encode_event(create_event(UserEvent(name=str(number)))), number)
    assert [events.events()[0].name, events.events()[-1].name, len(events.events())] == ["44", "299", 256]


def test_invalid_event_filters_are_refused() -> None:
    with pytest.raises(RequestFailed, match="Cannot provide tag filter without service filter"):
        create_event(UserEvent(name="x", tag_filter="v1"))
    with pytest.raises(RequestFailed, match="Invalid node filter"):
        create_event(UserEvent(name="x", node_filter="("))


async def test_next_event_wakes_all_waiters() -> None:
    events = UserEvents("n", list)
    waiters = [asyncio.create_task(events.wait_for_event()) for _ in range(2)]
    await asyncio.sleep(0)
    events.receive(EVENT_PREFIX + "x", encode_event(create_event(UserEvent(name="x"))), 1)
    await asyncio.wait_for(asyncio.gather(*waiters), 30)
