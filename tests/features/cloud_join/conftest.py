"""The libraries read the environment of the process, so each test starts without the settings of the machine."""

import logging
import os
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest


@pytest.fixture(autouse=True)
def _clean_environment(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    """Also require that no library logs, at any level: their messages contain credentials."""
    prefixes = ("AWS_", "ECS_", "KUBE", "BOTO", "REQUESTS_")
    kept = {name: value for name, value in os.environ.items() if not name.startswith(prefixes)}
    # A test that has no fake of the metadata service must not reach a real one.
    kept["AWS_EC2_METADATA_SERVICE_ENDPOINT"] = "http://127.0.0.1:1"
    caplog.set_level(logging.DEBUG)
    with mock.patch.dict(os.environ, kept | {"HOME": str(tmp_path), "no_proxy": "*"}, clear=True):
        yield
    assert not [each.name for each in caplog.get_records("call") if each.name.startswith(("botocore", "kubernetes", "urllib3"))]
