"""Syntax tree of a filter expression."""

import msgspec


class Comparison(msgspec.Struct, frozen=True):
    """Comparison of a field with a value.

    `operator` is Consul's name of the operator. `value` is text here: the type of the field determines how it is converted.
    """

    selector: tuple[str, ...]
    operator: str
    value: str = ""
    depth: int = 1


class Not(msgspec.Struct, frozen=True):
    part: Expression
    depth: int


class And(msgspec.Struct, frozen=True):
    parts: tuple[Expression, ...]
    depth: int


class Or(msgspec.Struct, frozen=True):
    parts: tuple[Expression, ...]
    depth: int


Expression = Comparison | Not | And | Or
