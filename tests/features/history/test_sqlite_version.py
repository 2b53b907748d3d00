"""The start of an agent whose Python has an old SQLite."""

import sqlite3
from unittest.mock import Mock

import pytest

from discovery.daemon.errors import StartFailed
from discovery.features.history import agent


def use_sqlite(monkeypatch: pytest.MonkeyPatch, version: str) -> None:
    monkeypatch.setattr(sqlite3, "sqlite_version", version)
    monkeypatch.setattr(sqlite3, "sqlite_version_info", tuple(map(int, version.split("."))))


def test_old_sqlite_stops_the_start_and_names_both_versions(monkeypatch: pytest.MonkeyPatch) -> None:
    use_sqlite(monkeypatch, "3.34.1")
    with pytest.raises(StartFailed, match=r"needs SQLite 3\.35 or later, but this Python uses 3\.34\.1"):
        agent.prepare(Mock(options=Mock(dev_mode=False)))


@pytest.mark.parametrize(("version", "dev_mode", "errors"), [("3.35.0", False, 0), ("3.100.0", False, 0), ("3.34.1", True, 1)])
def test_sufficient_sqlite_or_development_mode_allows_the_start(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, version: str, dev_mode: bool, errors: int
) -> None:
    use_sqlite(monkeypatch, version)
    agent.prepare(Mock(options=Mock(dev_mode=dev_mode)))
    assert len(caplog.records) == errors
