"""What an application learns of its registration, and the switch for tests."""

import logging
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from wsgiref.simple_server import demo_app, make_server

import pytest
from aiohttp import web
from fastapi import FastAPI
from fastapi.testclient import TestClient

from discovery_client import Client, RegistrationMiddleware, Service, register_wsgi, registration
from discovery_client.aiohttp import register_aiohttp
from tests.framework.ports import free_port

from .servers import Server, with_long_consul
from .web_servers import wait_for


@pytest.fixture(autouse=True)
def capture_lines(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(registration, "_POLL_SECONDS", 0.05)
    with caplog.at_level(logging.WARNING, "discovery_client"):
        yield


@with_long_consul
def test_each_problem_and_its_end_are_warnings(
    server: Server, name: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def expect(text: str) -> None:
        wait_for(lambda: caplog.messages and text in caplog.messages[-1], f"the warning {text!r}")

    token_file, port = tmp_path / "token", free_port()
    token_file.write_text("")
    client = Client(server.address, token_file=token_file)
    service = Service(name, port, address="127.0.0.1", health_path="/", check={"Interval": "1s"}, client=client)
    # Outside the main thread, it installs no signal handlers.
    with ThreadPoolExecutor() as threads:
        running = threads.submit(registration.Registration, service).result()
    try:
        expect(f"the token needs service:write for {name}")
        token_file.write_text(server.create_token(name, f'service "{name}" {{ policy = "write" }}'))
        expect(f"Check that the server listens on port {port}")
        with make_server("127.0.0.1", port, demo_app) as application:
            threading.Thread(target=application.serve_forever, args=(0.01,), daemon=True).start()
            expect("passes its check")
            server.http("PUT", f"/v1/agent/service/maintenance/{service.instance_id}?enable=true")
            expect("is in maintenance")
            application.shutdown()
        assert caplog.text.count("is registered at") == caplog.text.count("fails its check") == 1
    finally:
        running.close()


@pytest.mark.parametrize("switch", ["variable", "field"])
async def test_switch_prevents_every_registration(
    switch: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    service = Service("web", 80, enabled=switch != "field")
    if switch == "variable":
        monkeypatch.setenv("DISCOVERY_REGISTER", "false")
    monkeypatch.setattr(registration.Registration, "__init__", lambda *_: pytest.fail("registered"))
    app = FastAPI()
    app.add_middleware(RegistrationMiddleware, service=service)
    app.get("/")(lambda: "later route")
    with TestClient(app) as http:
        assert http.get("/").json() == "later route"
    wsgi: Any = demo_app
    assert register_wsgi(wsgi, service) is wsgi
    runner = web.AppRunner(register_aiohttp(web.Application(), service))
    await runner.setup()
    await runner.cleanup()
    assert caplog.messages == []
