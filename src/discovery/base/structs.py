"""Ways to name the fields of a struct so that mypy checks them."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    # mypy checks the keywords of this function, even for structs. msgspec's own signature accepts any keyword.
    from dataclasses import replace as replace
else:
    from msgspec.structs import replace as replace


class _FieldNames:
    def __getattr__(self, name: str) -> str:
        return name


def name_field(get_field: Callable[[Any], object]) -> str:
    """Return the name of the field that a function such as `lambda reply: reply.nodes` selects."""
    return str(get_field(_FieldNames()))
