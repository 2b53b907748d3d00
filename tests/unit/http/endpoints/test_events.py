"""Endpoints of user events."""

import asyncio

import pytest

from tests.unit.http.conftest import ApiHarness


async def test_fired_events_are_listed(api: ApiHarness) -> None:
    fired = (await api.put("/v1/event/fire/deploy?node=n.*", b"v1")).json()
    assert fired == {
        "ID": "00000000-0000-0000-0000-000000000001", "Name": "deploy", "Payload": "djE=", "NodeFilter": "n.*",
        "ServiceFilter": "", "TagFilter": "", "Version": 1, "LTime": 0,
    }  # fmt: skip
    await api.put("/v1/event/fire/other")
    assert [event["Name"] for event in (await api.get("/v1/event/list")).json()] == ["deploy", "other"]
    assert [event["Payload"] for event in (await api.get("/v1/event/list?name=other")).json()] == [None]


async def test_event_list_with_index_waits_for_next_event(api: ApiHarness) -> None:
    await api.put("/v1/event/fire/one")
    index = (await api.get("/v1/event/list")).headers["X-Consul-Index"]
    waiting = asyncio.create_task(api.get(f"/v1/event/list?index={index}"))
    other = await api.connect()
    await other.request("GET", "/v1/nothing")
    await other.request("PUT", "/v1/event/fire/two")
    response = await asyncio.wait_for(waiting, 30)
    assert len(response.json()) == 2
    assert response.headers["X-Consul-Index"] != index
    again = await api.get(f"/v1/event/list?index={response.headers['X-Consul-Index']}&wait=10ms")
    assert again.headers["X-Consul-Index"] == response.headers["X-Consul-Index"]


@pytest.mark.parametrize(
    ("target", "status", "text"),
    [
        ("", 400, "Missing name"),
        ("e?tag=t", 400, "Cannot provide tag filter without service filter"),
        ("e?service=s&tag=[", 400, "Invalid tag filter: error parsing regexp: missing closing ]: `[`"),
    ],
)
async def test_invalid_event_returns_consul_error(api: ApiHarness, target: str, status: int, text: str) -> None:
    response = await api.put(f"/v1/event/fire/{target}")
    assert (response.status, response.text[: len(text)]) == (status, text)
    assert api.agent.user_events == []
