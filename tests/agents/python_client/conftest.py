"""Fixtures for the tests of `discovery_client`."""

import uuid
from collections.abc import Iterator

import pytest

from .servers import KINDS, Server, run_server


@pytest.fixture(scope="module", params=KINDS)
def server(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """Run a server with ACLs for all tests of a file. Each test must use its own names."""
    with run_server(tmp_path_factory.mktemp("server"), request.param) as running:
        yield running


@pytest.fixture
def name() -> str:
    """Return a name for a service or a key that no other test uses."""
    return f"web-{uuid.uuid4().hex[:8]}"
