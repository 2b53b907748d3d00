"""Mistakes that would otherwise leave an application running, but unreachable."""

import logging
from typing import Any

import pytest

from discovery_client import RegistrationMiddleware, Service


@pytest.fixture(autouse=True)
def capture_warnings(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING, "discovery_client")


@pytest.mark.parametrize("field", [{"tags": [1]}, {"meta": {"version": 1}}, {"weight": 0}, {"weight": 65536}, {"weight": 0.5}])
def test_definition_that_the_agent_would_refuse_fails_at_once(field: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=f"invalid {next(iter(field))}"):
        Service("web", 80, **field)


@pytest.mark.parametrize(("name", "warns"), [("My_web-2", False), ("shop.api", True), ("a b", True), ("büro", True)])
def test_name_that_is_no_host_name_gets_a_warning(name: str, warns: bool, caplog: pytest.LogCaptureFixture) -> None:
    Service(name, 80)
    assert ("by a host name" in caplog.text) is warns


async def test_server_without_lifespan_events_gets_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    paths = []

    async def app(scope: Any, receive: Any, send: Any) -> None:
        paths.append(scope["path"])

    registered = RegistrationMiddleware(app, Service("web", 80))
    for path in ("/a", "/b"):
        await registered({"type": "http", "path": path}, None, None)
    assert paths == ["/a", "/b"]
    assert caplog.text.count("no lifespan event") == 1
