"""Division of the cases of one test between the default tier and the long tests."""

import inspect
from collections.abc import Callable, Iterable
from typing import Final
from unittest import mock

import pytest
from hypothesis import settings

_SETTINGS: Final = "_hypothesis_internal_use_settings"
"""Attribute of a test. Hypothesis has no public way to run one test with two different settings."""


def split_cases(*, short: Iterable[object] = (), long: Iterable[object] = (), exhaustive: Iterable[object] = ()) -> list[object]:
    """Return the values for `parametrize`, with the marks of their tiers. Later tiers must only repeat what earlier ones test."""
    return [
        *short,
        *(pytest.param(value, marks=pytest.mark.long) for value in long),
        *(pytest.param(value, marks=[pytest.mark.long, pytest.mark.exhaustive]) for value in exhaustive),
    ]


def split_examples(*, short: int, long: int) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Return a decorator that replaces `settings(max_examples=...)` above `given`. Both tiers run the explicit examples."""

    def decorate(test: Callable[..., None]) -> Callable[..., None]:
        @pytest.mark.parametrize("examples", split_cases(short=[short], long=[long]))
        def run(examples: int, **fixtures: object) -> None:
            with mock.patch.object(test, _SETTINGS, settings(getattr(test, _SETTINGS), max_examples=examples)):
                test(**fixtures)

        # pytest reads the names of the fixtures from the signature.
        parameters = [inspect.signature(run).parameters["examples"], *inspect.signature(test).parameters.values()]
        vars(run)["__signature__"] = inspect.Signature(parameters)
        return run

    return decorate
