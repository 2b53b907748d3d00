"""Names that an expression can refer to."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import count
from typing import NamedTuple

from sqlglot import exp

from ..errors import SqlError, State
from ..types import Column
from .checkpoints import checkpoint
from .constants import make_constant
from .overloads import Overloads
from .values import NULL, Value, refuse

MAX_PARAMETERS = 65535


class Field(NamedTuple):
    name: str
    value: Value


class Query(NamedTuple):
    """Translated query. Its columns are called `c0`, `c1` and so on."""

    sql: str
    fields: Sequence[Field]


class Relation(NamedTuple):
    """Entry of a `FROM` clause."""

    fields: Sequence[Field]
    is_present: str
    """Condition that is not true where an outer join has found no row."""
    is_scalar: bool
    """Whether it is a function with one column, for which the name of the entry also stands."""


@dataclass
class Context:
    """What all parts of one statement share."""

    tables: Mapping[str, Sequence[Column]]
    functions: Overloads
    parameter_types: dict[int, str]
    """Types by the number of the parameter. The translation adds those that it infers."""
    parameters: Sequence[object] | None
    """`None` while the statement is described."""
    translate_query: Callable[[exp.Expr, Scope], Query]
    ctes: dict[int, Query] = field(default_factory=dict)
    """Name and columns of the entries of `WITH`, by the identity of their nodes."""
    _numbers: count[int] = field(default_factory=count)

    def make_alias(self) -> str:
        return f"r{next(self._numbers)}"

    def get_parameter(self, name: str) -> Value:
        number = int(name) if name.isdecimal() and len(name) < 6 else 0
        if not 1 <= number <= (MAX_PARAMETERS if self.parameters is None else len(self.parameters)):
            raise SqlError(State.UNDEFINED_PARAMETER, f"there is no parameter ${name}")
        constant = None if self.parameters is None else self.parameters[number - 1]
        if number in self.parameter_types:
            return make_constant(constant, self.parameter_types[number])
        return replace(NULL, on_type=lambda type_name: self.parameter_types.update({number: type_name}))


@dataclass
class Scope:
    """Names of one `SELECT`."""

    context: Context
    outer: Scope | None = None
    relations: dict[str, Relation] = field(default_factory=dict)
    fields: list[Field] = field(default_factory=list)
    """Columns in the order of `*`."""
    windows: dict[str, exp.Expr] = field(default_factory=dict)
    expanded: dict[exp.Expr, Value] = field(default_factory=dict)
    """Calls of functions that return rows and have been moved to `FROM`."""

    def find_relation(self, name: str) -> Relation:
        if name in self.relations:
            return self.relations[name]
        if self.outer is None:
            raise SqlError(State.UNDEFINED_TABLE, f'missing FROM-clause entry for table "{name}"')
        return self.outer.find_relation(name)

    def find_column(self, name: str) -> Value | None:
        return find_field(self.fields, name) or (self.outer.find_column(name) if self.outer else None)

    def has_relation(self, name: str) -> bool:
        return name in self.relations or (self.outer is not None and self.outer.has_relation(name))


def find_field(fields: Sequence[Field], name: str) -> Value | None:
    """Return the only field with this name. Raise `SqlError` if there are several."""
    checkpoint()
    found = {each.value.sql: each.value for each in fields if each.name == name}
    if len(found) > 1:
        raise SqlError(State.AMBIGUOUS_COLUMN, f'column reference "{name}" is ambiguous')
    return next(iter(found.values()), None)


def require_only(node: exp.Expr, *parts: str) -> None:
    """Raise `SqlError` if a node has other parts. sqlglot also parses clauses of other dialects, which must not be ignored."""
    for part, content in node.args.items():
        if content and part not in parts:
            raise refuse(f"{part.strip('_').replace('_', ' ').upper()} in {node.key.upper()}")
