"""Keys and columns that a query can need from `kv`, derived from its conditions.

A bound that is too narrow would lose rows without an error, so only the forms that are listed here give one. A bound that is too
wide only costs time: the engine still applies every condition.
"""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from sqlglot import exp

from ..engine.checkpoints import checkpoint
from ..engine.parsing import find_cte, get_table_name


class Bounds(NamedTuple):
    """Union of single keys and of all keys with certain prefixes."""

    keys: frozenset[str] = frozenset()
    prefixes: frozenset[str] = frozenset()

    def join(self, other: Bounds) -> Bounds:
        return Bounds(self.keys | other.keys, self.prefixes | other.prefixes)

    def restrict(self, prefix: str) -> Bounds:
        """Return the part of these bounds whose keys begin with `prefix`."""
        nested = (max(own, prefix, key=len) for own in self.prefixes if own.startswith(prefix) or prefix.startswith(own))
        return Bounds(frozenset(key for key in self.keys if key.startswith(prefix)), frozenset(nested))

    def includes(self, key: str) -> bool:
        return key in self.keys or key.startswith(tuple(self.prefixes))


ALL_KEYS: Final = Bounds(prefixes=frozenset({""}))


def find_bounds(tree: exp.Expr, parameters: Sequence[object]) -> Bounds:
    """Return the keys that are enough for all uses of `kv` in a query."""
    bounds = Bounds()
    for table in tree.find_all(exp.Table):
        if get_table_name(table) == "kv" and find_cte(table) is None:
            bounds = bounds.join(_bound_table(table, parameters))
    return bounds


def find_unused_columns(tree: exp.Expr, columns: set[str]) -> set[str]:
    """Return those of the columns that a query certainly does not read."""
    names = {column.name for column in tree.find_all(exp.Column)}
    for table in tree.find_all(exp.Table, exp.Subquery):
        # These read whole rows, or columns under other names.
        if table.alias_or_name in names or table.alias_column_names:
            return set()
    has_star = any(not _is_count(star.parent) for star in tree.find_all(exp.Star))
    if has_star or any(join.method for join in tree.find_all(exp.Join)):
        return set()
    return columns.difference(identifier.name for identifier in tree.find_all(exp.Identifier))


def _is_count(node: exp.Expr | None) -> bool:
    return isinstance(node, exp.Anonymous) and node.name.lower() == "count"


def _bound_table(table: exp.Table, parameters: Sequence[object]) -> Bounds:
    clause = table.parent
    alias = table.args.get("alias")
    if not isinstance(clause, exp.From | exp.Join) or not isinstance(select := clause.parent, exp.Select):
        return ALL_KEYS
    joins = select.args.get("joins") or ()
    if (alias is not None and alias.columns) or any(join.method not in ("", "NATURAL") for join in joins):
        return ALL_KEYS
    conditions = []
    # Each accepted condition is not true for NULL, so it also removes the rows that an outer join adds for the keys left out.
    if (where := select.args.get("where")) is not None:
        conditions.append(where.this)
    if isinstance(clause, exp.Join) and clause.side in ("", "LEFT") and clause.args.get("on") is not None:
        conditions.append(clause.args["on"])
    name = table.alias_or_name
    # After USING and NATURAL, `key` alone can be the column of the other table.
    is_merged = any(join.method or join.args.get("using") for join in joins)
    analysis = _Analysis({name} if is_merged else {name, ""}, parameters)
    return min(map(analysis.bound, conditions), key=_estimate_cost, default=ALL_KEYS)


def _estimate_cost(bounds: Bounds) -> tuple[bool, int]:
    return bool(bounds.prefixes), -min(map(len, bounds.prefixes), default=0)


class _Analysis(NamedTuple):
    qualifiers: set[str]
    """Table names with which the column `key` belongs to this use of `kv`."""
    parameters: Sequence[object]

    def bound(self, condition: exp.Expr) -> Bounds:
        """Return bounds outside which the condition is never true."""
        checkpoint()
        match condition:
            case exp.Paren():
                return self.bound(condition.this)
            case exp.And():
                return min(map(self.bound, condition.flatten(unnest=False)), key=_estimate_cost)
            case exp.Or():
                parts = list(map(self.bound, condition.flatten(unnest=False)))
                return Bounds(*(frozenset().union(*sets) for sets in zip(*parts, strict=True)))
            case exp.EQ() if self._is_key(condition.this):
                return _bound_keys(self._evaluate_any(condition.expression))
            case exp.EQ() if self._is_key(condition.expression):
                return _bound_keys([self._evaluate(condition.this)])
            case exp.In() if self._is_key(condition.this) and condition.expressions:
                return _bound_keys([self._evaluate(item) for item in condition.expressions])
            case exp.Anonymous(name="starts_with", expressions=[text, prefix]) if self._is_key(text):
                return Bounds(prefixes=frozenset({self._evaluate(prefix) or ""}))
            case exp.Like():
                return self._bound_like(condition, "\\")
            case exp.Escape() if isinstance(condition.this, exp.Like):
                return self._bound_like(condition.this, self._evaluate(condition.expression))
        return ALL_KEYS

    def _bound_like(self, like: exp.Like, escape: str | None) -> Bounds:
        pattern = self._evaluate(like.expression)
        if pattern is None or escape is None or like.args.get("negate") or not self._is_key(like.this):
            return ALL_KEYS
        return Bounds(prefixes=frozenset({"".join(_read_fixed_start(pattern, escape))}))

    def _is_key(self, node: exp.Expr) -> bool:
        node = _unwrap(node)
        return isinstance(node, exp.Column) and not node.db and node.name == "key" and node.table in self.qualifiers

    def _evaluate(self, node: exp.Expr) -> str | None:
        """Return the value of a constant text, or None for any other expression."""
        node = _unwrap(node)
        if isinstance(node, exp.DPipe):
            left = self._evaluate(node.this)
            right = self._evaluate(node.expression)
            return None if left is None or right is None else left + right
        value = node.name if node.is_string or isinstance(node, exp.RawString) else self._find_parameter(node)
        return value if isinstance(value, str) else None

    def _evaluate_any(self, node: exp.Expr) -> Sequence[object]:
        """Return the values of the right side of `=`: one, or those of `ANY (array)`."""
        if not isinstance(node, exp.Any):
            return [self._evaluate(node)]
        array = node.this.unnest()
        if type(array) is exp.Cast and array.to.is_type("array") and _is_text(array.to.expressions[0]):
            array = array.this
        if isinstance(array, exp.Array):
            return [self._evaluate(item) for item in array.expressions]
        values = self._find_parameter(array)
        return values if isinstance(values, list) else [None]

    def _find_parameter(self, node: exp.Expr) -> object:
        is_given = isinstance(node, exp.Parameter) and node.name.isdecimal() and 0 < int(node.name) <= len(self.parameters)
        return self.parameters[int(node.name) - 1] if is_given else None


def _unwrap(node: exp.Expr) -> exp.Expr:
    """Remove parentheses, and casts that do not change a text."""
    while isinstance(node, exp.Paren) or (type(node) is exp.Cast and _is_text(node.to)):
        node = node.this
    return node


def _is_text(data_type: exp.DataType) -> bool:
    return data_type.is_type("text", "varchar") and not data_type.expressions


def _bound_keys(values: Sequence[object]) -> Bounds:
    keys = [value for value in values if isinstance(value, str)]
    return Bounds(keys=frozenset(keys)) if len(keys) == len(values) else ALL_KEYS


def _read_fixed_start(pattern: str, escape: str) -> Iterator[str]:
    """Yield the characters with which every match of a `LIKE` pattern begins."""
    characters = iter(pattern)
    for character in characters:
        if character in "%_":
            return
        yield next(characters, "") if character == escape else character
