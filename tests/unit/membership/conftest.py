"""Fixtures for the tests of gossip pools."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest

from tests.unit.membership.pools import PoolFactory


@pytest.fixture
async def pools(steady_clock: None) -> AsyncIterator[PoolFactory]:
    async with AsyncExitStack() as stack:
        yield PoolFactory(stack)
