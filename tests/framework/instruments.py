"""Measurements inside the test process: durations, file descriptors and created objects."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.framework.agents import current_back_end


def count_descriptors() -> int:
    return len(list(Path("/proc/self/fd").iterdir()))


def measure(action: Callable[[], object]) -> float:
    started = current_back_end().now()
    action()
    return current_back_end().now() - started


def record_instances(monkeypatch: pytest.MonkeyPatch, kind: type[Any]) -> list[Any]:
    instances, initialize = [], kind.__init__

    def record(instance: object, *arguments: object) -> None:
        initialize(instance, *arguments)
        instances.append(instance)

    monkeypatch.setattr(kind, "__init__", record)
    return instances
