"""Long work as a generator that yields wherever its caller may pause."""

from collections.abc import Generator
from typing import TypeVar

T = TypeVar("T")

Steps = Generator[None, None, T]
