"""An empty cluster directory, and commands that run in it."""

import errno
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.framework.certificates import Ca
from tests.framework.command_line import Result, read_working_directory, run_in_process

RENEW = ("tls", "cert", "renew")


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Ca:
    """Return a root CA, and change to an empty cluster directory whose servers are unreachable."""
    (tmp_path / "cluster").mkdir()
    monkeypatch.chdir(tmp_path / "cluster")
    monkeypatch.setattr("discovery.api_client.client._connect", Mock(side_effect=OSError(errno.ENETUNREACH, "Unreachable")))
    return Ca(tmp_path, "root")


def succeed(*arguments: str) -> Result:
    result = run_in_process(*arguments)
    assert result.code == 0, result.err
    return result


def fail_without_changes(*arguments: str) -> str:
    before = read_working_directory()
    result = run_in_process(*arguments)
    assert (result.code, read_working_directory()) == (1, before)
    return result.err
