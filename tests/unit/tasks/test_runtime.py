"""The runtime of a thread: that of the operating system, unless a program passes another one."""

import random
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

from discovery.tasks import runtime
from discovery.tasks.runtime import PerRuntime, Runtime, use_runtime


def test_secrets_and_clocks_come_from_the_operating_system() -> None:
    assert type(runtime.current().secret_rng) is random.SystemRandom
    assert runtime.current().clock is time


def test_seed_for_timers_does_not_determine_secrets() -> None:
    found = set()
    for _ in range(2):
        with use_runtime(Runtime(rng=random.Random(0))):
            found |= {runtime.create_secret(16), runtime.create_uuid()}
    assert len(found) == 4
    assert uuid.UUID(runtime.create_uuid()).version == 4


def test_runtime_applies_only_to_its_thread_and_context() -> None:
    system, variable = runtime.current(), PerRuntime[list[int]](list)
    variable.get().append(1)
    with use_runtime(own := Runtime()), ThreadPoolExecutor(1) as thread:
        assert (runtime.current(), variable.get()) == (own, [])
        assert thread.submit(runtime.current).result() is system
    assert (runtime.current(), variable.get()) == (system, [1])
