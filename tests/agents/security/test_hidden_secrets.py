"""No secret that is configured comes out of a running agent. The options are found from the schema, so a new one is covered."""

import base64
import json
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from discovery.config import schema
from discovery.config.cloud_join import JOIN_KEYS
from discovery.config.definitions import SHAPES
from discovery.config.schema import Effect
from discovery.model.settings.value_types import ValueType
from tests.framework.agents import HTTP_PORT, Agent
from tests.framework.waiting import until
from tests.unit.http.conftest import ROUTES

MARK = "mArKer"
GOSSIP_KEY = base64.b64encode(f"{MARK}-of-32-bytes".ljust(32, "-").encode()).decode()
URL = f"http://{MARK}:{MARK}@127.0.0.1:1/?key={MARK}"
ENDLESS = ("/v1/agent/metrics/stream", "/v1/agent/monitor", "/v1/events/stream")
SHOWS_KEYS = "/v1/operator/keyring"
"""To list the gossip keys is what it is for."""


def secret_values() -> dict[str, Any]:
    """Return a value with the mark in it for every option that can hold a secret."""
    samples: dict[ValueType, Any] = {
        ValueType.SECRET: f"{MARK}-secret",
        ValueType.OBJECT: {"token": f"{MARK}-object", "headers": {"Authorization": [f"Bearer {MARK}"]}},
        ValueType.OBJECTS: [{"type": "key", "key": "a", "token": f"{MARK}-blocks", "args": ["/bin/true", MARK]}],
        ValueType.SERVICES: [
            {"name": "web", **secret_fields("service"), "check": {"interval": "1s", **secret_fields("service_check")}}
        ],
        ValueType.CHECKS: [{"name": "alone", "interval": "1s", **secret_fields("check")}],
    }
    found = {
        key.path: samples[key.value_type]
        for key in schema.known_keys().values()
        if key.value_type in samples and key.effect is not Effect.REFUSED and key.path not in schema.DEPRECATED_KEYS
    }
    found["config_entries.bootstrap"] = [{"kind": "proxy-defaults", "name": "global", "config": {"token": f"{MARK}-entry"}}]
    cloud = f"provider=aws access_key_id={MARK} secret_access_key={MARK}"
    return found | {key: [cloud] for key in JOIN_KEYS} | {"encrypt": GOSSIP_KEY, "acl.enabled": False, "audit.enabled": False}


def secret_fields(shape: str) -> dict[str, Any]:
    samples = {ValueType.SECRET: f"{MARK}-{shape}", ValueType.URL: URL, ValueType.HEADERS: {"Authorization": [f"Bearer {MARK}"]}}
    return {name: samples[kind] for name, kind in SHAPES[shape].items() if isinstance(kind, ValueType) and kind in samples}


def nested(values: dict[str, Any]) -> dict[str, Any]:
    document: dict[str, Any] = {}
    for path, value in values.items():
        *outer, name = path.split(".")
        inner = document
        for part in outer:
            inner = inner.setdefault(part, {})
        inner[name] = value
    return document


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    directory = tmp_path_factory.mktemp("secrets")
    file = directory / "secrets.json"
    file.write_text(json.dumps(nested({**secret_values(), "telemetry.prometheus_retention_time": "1h"})))
    agent = Agent(directory, "hiding", "-server", "-bootstrap", "-log-level=trace", f"-config-file={file}")
    try:
        yield agent.start().ready()
    finally:
        agent.kill()


def assert_hidden(text: str, where: str) -> None:
    for secret in (MARK, GOSSIP_KEY):
        position = text.find(secret)
        assert position < 0, f"{where} shows a secret: ...{text[max(0, position - 200) : position + 60]}..."


def test_schema_yields_the_known_secrets() -> None:
    assert {"encrypt", "acl.tokens.default", "telemetry.circonus_api_token", "services", "watches"} <= secret_values().keys()
    assert {"token", "header", "http", "body"} <= secret_fields("check").keys()


def test_no_endpoint_log_line_or_metric_shows_a_configured_secret(agent: Agent) -> None:
    until(
        lambda: "http://127.0.0.1:1/" in agent.http("GET", "/v1/agent/checks")["service:web"]["Output"], "the check to have run"
    )
    paths = [
        route.path + ("web" if route.path.endswith("/") else "") + route.suffix for route in ROUTES if "GET" in route.methods
    ]
    assert len(paths) > 50
    for path in paths:
        if path not in (*ENDLESS, SHOWS_KEYS):
            _, headers, body = agent.status_of("GET", f"{path}?token={MARK}&format=prometheus")
            assert_hidden(f"{headers}{body.decode(errors='replace')}", path)
    shown = agent.http("GET", "/v1/agent/self")["DebugConfig"]
    assert shown["ACLTokens"]["ACLDefaultToken"] == shown["EncryptKey"] == shown["Services"][0]["Token"] == "hidden"

    agent.http("PUT", SHOWS_KEYS, {"Key": GOSSIP_KEY})
    agent.http("PUT", "/v1/agent/reload")
    agent.signal(signal.SIGUSR1)
    until(lambda: "# TYPE" in agent.log(), "the metrics that SIGUSR1 writes")
    assert_hidden(agent.log(), "the log")


@pytest.mark.processes("crashes")
def test_a_failed_start_shows_no_secret(agent: Agent, tmp_path: Path) -> None:
    """Once for a port that is taken, once for a bad definition, once for a bad option beside the secrets."""
    config = next(flag for flag in agent.flags if flag.startswith("-config-file"))
    for reason, flags in (
        (f"{agent.address}:{HTTP_PORT}", ()),
        ("Interval must be", (f'-hcl=check {{ name = "bad" http = "{URL}" }}',)),
        ("log level", ("-log-level=loud",)),
    ):
        failing = Agent(tmp_path, "failing", "-server", "-bootstrap", config, "-server-port=8310", "-serf-lan-port=8311",
                        "-serf-wan-port=8312", "-dns-port=8613", *flags, address=agent.address).start()  # fmt: skip
        assert failing.wait() == 1
        assert reason in failing.log()
        assert_hidden(failing.log(), f"the start that failed because of {reason}")


@pytest.mark.processes("crashes")
def test_a_crash_shows_no_secret(agent: Agent, tmp_path: Path) -> None:
    crashing = Agent(tmp_path, "crashing", *agent.flags)
    fault = "from discovery.daemon.agent import Agent; Agent._create_syncer = lambda self: {}[self.options.acl.tokens.default]"
    crashing.program = [sys.executable, "-c", f"{fault}; from discovery.__main__ import main; raise SystemExit(main())"]
    assert crashing.start().wait() == 1
    assert "KeyError" in crashing.log()
    assert_hidden(crashing.log(), "the crash")
