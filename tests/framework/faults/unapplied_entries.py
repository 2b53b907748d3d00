"""Log entries that one server in virtual time cannot apply, as if it had a bug that the others lack."""

import asyncio
import contextlib
import re
from collections.abc import Iterator
from typing import Any, cast
from unittest import mock

from discovery.state.store import StateStore
from tests.framework.agents import Agent
from tests.framework.virtual.agents import disk_of
from tests.framework.virtual.event_loop import VirtualTimeLoop


class PlantedFailure(Exception):
    """Exception of the entry."""


@contextlib.contextmanager
def failing_to_apply(server: Agent, key: str) -> Iterator[None]:
    """Make a server fail at each entry that writes `key`, even after a restart."""
    apply, disk = StateStore.apply_in_steps, disk_of(server)

    def apply_or_fail(store: StateStore, commands: Any, results: Any) -> Any:
        is_victim = cast(VirtualTimeLoop, asyncio.get_running_loop()).disk is disk
        if is_victim and any(getattr(command, "key", "") == key for command in commands):
            raise PlantedFailure
        return apply(store, commands, results)

    with mock.patch.object(StateStore, "apply_in_steps", apply_or_fail):
        yield


def remove_planted_tracebacks(log: str) -> str:
    return re.sub(r"Traceback(?:(?!Traceback).)*?unapplied_entries\.PlantedFailure", "", log, flags=re.DOTALL)
