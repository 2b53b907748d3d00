"""Steps that wait for the effect of a write."""

from collections.abc import Callable
from typing import Any

from ..application import Application, Steps
from ..clients import expect


def wait_for_change(application: Application, path: str) -> float:
    """Start a blocking query after the previous response on `application.watch`, and give it the time to reach its server."""
    application.watch.send(
        "GET", f"{path}{'&' if '?' in path else '?'}index={application.watch.headers['x-consul-index']}&wait=30s"
    )
    return 0.004


def await_answer(application: Application, path: str, extract: Callable[[Any], object], wanted: object) -> Steps:
    """Read until the answer has a change that an agent passes on after its response."""
    for _ in range(500):
        yield 0.01
        if (found := extract((yield application.call("GET", path)))) == wanted:
            break
    expect(found, wanted)
