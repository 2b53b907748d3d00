"""Fixtures for the tests of the history."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from discovery.features.history.store import HistoryStore
from tests.features.history.files import File


@pytest.fixture
async def file(tmp_path: Path) -> AsyncIterator[File]:
    store = HistoryStore(tmp_path / "history.db")
    yield File(tmp_path / "history.db", await store.run(lambda connection: connection))
    await store.close()
