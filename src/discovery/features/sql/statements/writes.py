"""`INSERT`, `UPDATE` and `DELETE` on `kv`.

The engine only reads. Each write becomes queries that compute its rows, which are then applied to the transaction. So every key
that a statement matches is checked at the commit, even if its value stays the same.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import ClassVar, Final

from sqlglot import exp

from ..engine import Statement
from ..engine.functions import SET_FUNCTIONS
from ..engine.names import get_function_name
from ..engine.parsing import get_table_name, get_target
from ..errors import SqlError, State
from ..results import Row
from ..tables import TABLES
from ..types import Column, SqlType
from .assignments import assign, check_names, check_types, coerce, is_untyped
from .bounds import Bounds
from .executor import EXCLUDED_ROWS, KV_COLUMNS, TARGET_ROWS, Arguments, Executor
from .keys import SPLIT_HINT, Entry
from .transaction import Transaction, check_change_count

type Changes = Mapping[str, Entry]
_MAX_PROPOSED_ROWS: Final = 10_000
"""Rows of an `INSERT`, including those that `ON CONFLICT` skips."""


class Write(ABC):
    """Checked write. The constructor and the methods raise `SqlError`."""

    verb: ClassVar[str]
    _CLAUSES: ClassVar[tuple[str, ...]]

    def __init__(self, tree: exp.Expr, executor: Executor, types: Sequence[SqlType | None]) -> None:
        _require_only(tree, "this", "with_", "returning", *self._CLAUSES)
        target = get_target(tree)
        if (name := get_table_name(target)) != "kv":
            if name not in TABLES and not name.startswith(("pg_", "information_schema.")):
                raise SqlError(State.UNDEFINED_TABLE, f'relation "{name}" does not exist')
            raise SqlError(State.FEATURE_NOT_SUPPORTED, f'table "{name}" is read-only', "Only the table kv can be written.")
        _require_only(target, "this", "db", "catalog", "alias", "only")
        self._tree = tree
        self._alias = target.alias_or_name
        self._executor = executor
        self._types = dict(enumerate(types, 1))
        self._returned: list[exp.Expr] = []
        if returning := tree.args.get("returning"):
            _require_only(returning, "expressions")
            self._returned = returning.expressions
            _require_single_values(self._returned)
        self.columns: list[Column] | None = None
        """Columns of `RETURNING`."""
        self._prepare()

    @property
    def parameter_types(self) -> list[SqlType]:
        return [self._types.get(number) or SqlType.TEXT for number in range(1, max(self._types, default=0) + 1)]

    @abstractmethod
    def _prepare(self) -> None:
        """Build and check the queries."""

    @abstractmethod
    def execute(self, arguments: Arguments) -> tuple[str, Sequence[Row]]:
        """Apply the write to the transaction, and return the command tag and the rows. Roll back after an error."""

    def _build_query(
        self, outputs: Sequence[exp.Expr], sources: Sequence[exp.Expr], where: exp.Expr | None = None
    ) -> tuple[Statement, list[Column]]:
        """Return a query with the `WITH` clause of the write, and its columns. Record the types of its parameters."""
        first, *others = (source.copy() for source in sources)
        joins = _detach_joins(first)
        for source in others:
            joins += [exp.Join(this=source), *_detach_joins(source)]
        clause = self._tree.args.get("with_")
        select = exp.Select(
            expressions=[output.copy() for output in outputs],
            from_=exp.From(this=first),
            joins=joins,
            where=where and where.copy(),
            with_=clause and clause.copy(),
        )
        query = Statement(select)
        known = [self._types.get(number) for number in range(1, max(self._types, default=0) + 1)]
        types, columns = self._executor.describe(query, known)
        self._types |= {int(parameter.name): types[int(parameter.name) - 1] for parameter in select.find_all(exp.Parameter)}
        return query, columns

    def _build_target(self, name: str = "kv") -> exp.Table:
        # With the schema, the name cannot refer to an entry of the `WITH` clause.
        return exp.table_(name, db="public" if self._tree.args.get("with_") else None, alias=self._alias, quoted=True)

    def _build_key(self) -> exp.Column:
        return exp.column("key", self._alias, quoted=True)

    def _build_assignments(
        self, clause: exp.Expr, sources: Sequence[exp.Expr], where: exp.Expr | None
    ) -> tuple[list[str], Statement]:
        """Return the columns of a `SET` list, and a query for the key of each row with its new values."""
        pairs = [pair for assignment in clause.expressions for pair in _read_assignment(assignment)]
        if not pairs:
            raise SqlError(State.SYNTAX_ERROR, "syntax error: expected SET column = value")
        names = [name for name, _ in pairs]
        check_names(names, State.SYNTAX_ERROR)
        values = [coerce(name, value.copy()) for name, value in pairs]
        _require_single_values(values)
        query, columns = self._build_query([self._build_key(), *values], sources, where)
        check_types(names, columns[1:])
        return names, query

    def _build_returning(self) -> Statement | None:
        if not self._returned:
            return None
        query, columns = self._build_query([self._build_key(), *self._returned], [self._build_target(TARGET_ROWS)])
        self.columns = columns[1:]
        return query

    def _store(
        self, removed: Sequence[str], entries: Sequence[Entry], returning: Statement | None, arguments: Arguments
    ) -> list[Row]:
        """Replace keys by entries, and return the rows of `RETURNING`. Its subqueries see `kv` as it was before."""
        transaction = arguments.transaction
        check_change_count(len(entries))
        keys = [entry.key for entry in entries]
        taken = {entry.key for entry in transaction.read(Bounds(keys=frozenset(keys)))}.difference(removed)
        for key in keys:
            if key in taken:
                raise SqlError(
                    State.UNIQUE_VIOLATION, f'duplicate key value violates unique constraint "kv_pkey": key "{key}" exists'
                )
            taken.add(key)
        rows: list[Row] = []
        if returning is not None:
            stored = [transaction.preview(entry) for entry in entries]
            rows = [row[1:] for row in self._executor.run(returning, arguments, {TARGET_ROWS: stored})]
        transaction.write({**dict.fromkeys(removed), **dict(zip(keys, entries, strict=True))})
        return rows


class Insert(Write):
    verb = "INSERT"
    _CLAUSES = ("expression", "conflict")

    def _prepare(self) -> None:
        self._prepare_source()
        self._conflict: exp.OnConflict | None = self._tree.args.get("conflict")
        self._update = self._prepare_conflict(self._conflict) if self._conflict else None
        self._returning = self._build_returning()

    def _prepare_source(self) -> None:
        source = self._tree.expression
        target = self._tree.this
        if source is None:
            raise SqlError(State.SYNTAX_ERROR, "syntax error: expected VALUES or a query")
        # sqlglot reads the columns after an alias as a part of it.
        alias = get_target(self._tree).args.get("alias")
        if isinstance(target, exp.Schema):
            listed = [name.name for name in target.expressions]
        elif alias:
            listed = [name.name for name in alias.columns]
        else:
            listed = []
        source = source.copy()
        _coerce_source(source, listed or [column.name for column in KV_COLUMNS])
        count = len(self._build_query([exp.Star()], [_name_source(source, ())])[1])
        if count > len(listed or KV_COLUMNS) or count < len(listed):
            more, fewer = ("target columns", "expressions") if count < len(listed) else ("expressions", "target columns")
            raise SqlError(State.SYNTAX_ERROR, f"INSERT has more {more} than {fewer}")
        self._names = listed or [column.name for column in KV_COLUMNS[:count]]
        check_names(self._names, State.DUPLICATE_COLUMN)
        values = [coerce(name, exp.column(name)) for name in self._names]
        self._source, columns = self._build_query(values, [_name_source(source, self._names)])
        check_types(self._names, columns)

    def _prepare_conflict(self, conflict: exp.OnConflict) -> tuple[list[str], Statement] | None:
        _require_only(conflict, "action", "conflict_keys", "constraint", "expressions", "where")
        if (constraint := conflict.text("constraint")) not in ("", "kv_pkey"):
            raise SqlError(State.UNDEFINED_OBJECT, f'constraint "{constraint}" for table "kv" does not exist')
        keys = [key.this if isinstance(key, exp.Ordered) else key for key in conflict.args.get("conflict_keys") or ()]
        if any(not isinstance(key, exp.Column | exp.Identifier) or key.name != "key" for key in keys):
            message = "there is no unique or exclusion constraint matching the ON CONFLICT specification"
            raise SqlError(State.INVALID_COLUMN_REFERENCE, message, "Use ON CONFLICT (key).")
        if conflict.text("action").upper() == "DO NOTHING":
            return None
        if not keys and not constraint:
            raise SqlError(State.SYNTAX_ERROR, "ON CONFLICT DO UPDATE requires inference specification", "Use ON CONFLICT (key).")
        target = self._build_target(TARGET_ROWS)
        excluded = exp.table_(EXCLUDED_ROWS, alias="excluded", quoted=True)
        target.set("joins", [exp.Join(this=excluded, on=self._build_key().eq(exp.column("key", "excluded")))])
        return self._build_assignments(conflict, [target], conflict.args.get("where"))

    def execute(self, arguments: Arguments) -> tuple[str, Sequence[Row]]:
        rows = self._executor.run(self._source, arguments)
        if len(rows) > _MAX_PROPOSED_ROWS:
            raise SqlError(State.PROGRAM_LIMIT_EXCEEDED, f"an INSERT can have at most {_MAX_PROPOSED_ROWS} rows", SPLIT_HINT)
        entries = [assign(None, self._names, row) for row in rows]
        updates: Changes = {}
        if self._conflict is not None:
            existing = arguments.transaction.read(Bounds(keys=frozenset(entry.key for entry in entries)))
            proposed: dict[str, Entry] = {}
            for entry in entries:
                if proposed.setdefault(entry.key, entry) is not entry and self._update is not None:
                    raise SqlError(State.CARDINALITY_VIOLATION, "ON CONFLICT DO UPDATE command cannot affect row a second time")
            if self._update is not None and existing:
                names, query = self._update
                contents = {TARGET_ROWS: existing, EXCLUDED_ROWS: [proposed[entry.key] for entry in existing]}
                updates = _assign_rows(self._executor.run(query, arguments, contents), names, arguments.transaction)
            skipped = {entry.key for entry in existing}.difference(updates)
            entries = [updates.get(key, entry) for key, entry in proposed.items() if key not in skipped]
        return f"INSERT 0 {len(entries)}", self._store(list(updates), entries, self._returning, arguments)


class Update(Write):
    verb = "UPDATE"
    _CLAUSES = ("expressions", "from_", "where")

    def _prepare(self) -> None:
        others = [clause.this] if (clause := self._tree.args.get("from_")) else []
        self._names, self._query = self._build_assignments(
            self._tree, [self._build_target(), *others], self._tree.args.get("where")
        )
        if others and any(isinstance(output, exp.Star) for output in self._returned):
            hint = f"Use RETURNING {self._alias}.*"
            raise SqlError(State.FEATURE_NOT_SUPPORTED, "RETURNING cannot use the tables after FROM", hint)
        self._returning = self._build_returning()

    def execute(self, arguments: Arguments) -> tuple[str, Sequence[Row]]:
        updates = _assign_rows(self._executor.run(self._query, arguments), self._names, arguments.transaction)
        return f"UPDATE {len(updates)}", self._store(list(updates), list(updates.values()), self._returning, arguments)


class Delete(Write):
    verb = "DELETE"
    _CLAUSES = ("using", "where")

    def _prepare(self) -> None:
        sources = [self._build_target(), *(self._tree.args.get("using") or ())]
        self._query, columns = self._build_query([self._build_key(), *self._returned], sources, self._tree.args.get("where"))
        self.columns = columns[1:] or None

    def execute(self, arguments: Arguments) -> tuple[str, Sequence[Row]]:
        rows = {str(row[0]): row[1:] for row in self._executor.run(self._query, arguments)}
        arguments.transaction.write(dict.fromkeys(rows))
        return f"DELETE {len(rows)}", list(rows.values()) if self.columns else ()


WRITES: Mapping[type[exp.Expr], type[Write]] = {exp.Insert: Insert, exp.Update: Update, exp.Delete: Delete}


def _require_only(node: exp.Expr, *clauses: str) -> None:
    """Reject clauses that sqlglot knows from other dialects, and that would otherwise be ignored."""
    for name, value in node.args.items():
        if value and name not in clauses:
            raise SqlError(State.FEATURE_NOT_SUPPORTED, f"{name.strip('_').upper()} is not supported in a write")


def _require_single_values(outputs: Sequence[exp.Expr]) -> None:
    """Reject what a query may select, but `SET` and `RETURNING` may not contain."""
    for output in outputs:
        for node in output.walk(prune=lambda node: isinstance(node, exp.Select)):
            if isinstance(node, exp.Window):
                raise SqlError(State.WINDOWING_ERROR, "window functions are not allowed in SET or RETURNING")
            if get_function_name(node) in SET_FUNCTIONS:
                raise SqlError(State.FEATURE_NOT_SUPPORTED, "set-returning functions are not allowed in SET or RETURNING")


def _detach_joins(source: exp.Expr) -> list[exp.Join]:
    """Remove and return the joins that sqlglot attaches to the first table after `FROM` or `USING` in a write."""
    joins = list(source.args.get("joins") or ())
    source.set("joins", None)
    return joins


def _read_assignment(assignment: exp.Expr) -> list[tuple[str, exp.Expr]]:
    if not isinstance(assignment, exp.EQ):
        raise SqlError(State.SYNTAX_ERROR, "syntax error: expected SET column = value")
    targets = [assignment.this]
    values = [assignment.expression]
    if isinstance(assignment.this, exp.Tuple) and isinstance(assignment.expression, exp.Tuple):
        targets = assignment.this.expressions
        values = assignment.expression.expressions
    if len(targets) != len(values):
        raise SqlError(State.SYNTAX_ERROR, "number of columns does not match number of values")
    if not all(isinstance(target, exp.Column) for target in targets):
        raise SqlError(State.FEATURE_NOT_SUPPORTED, "this form of SET is not supported", "Use SET column = value.")
    return [(target.table or target.name, value) for target, value in zip(targets, values, strict=True)]


def _coerce_source(source: exp.Expr, names: Sequence[str]) -> None:
    """Give the cells of `VALUES`, and the constants and parameters that a query selects, the types of their columns."""
    if isinstance(source, exp.Values):
        rows = [row.expressions for row in source.expressions]
    else:
        rows = [source.expressions] if isinstance(source, exp.Select) and not source.is_star else []
    for row in rows:
        check_names(names[: len(row)], State.DUPLICATE_COLUMN)
        for name, output in zip(names, list(row), strict=False):
            value = output.unalias()
            if isinstance(source, exp.Values) or is_untyped(value):
                value.replace(coerce(name, value.copy()))


def _name_source(source: exp.Expr, names: Sequence[str]) -> exp.Expr:
    alias = exp.TableAlias(this=exp.to_identifier("source"), columns=[exp.to_identifier(name) for name in names])
    if isinstance(source, exp.Values):
        _require_only(source, "expressions")
        return exp.Values(expressions=source.copy().expressions, alias=alias)
    return exp.Subquery(this=source.copy(), alias=alias)


def _assign_rows(rows: Sequence[Row], names: Sequence[str], transaction: Transaction) -> Changes:
    """Return the new entries by their old keys. Of several joined rows for a key, one counts, as in PostgreSQL."""
    by_key = {str(row[0]): row for row in rows}
    check_change_count(len(by_key))
    return {key: assign(transaction.get(key), names, row[1:]) for key, row in by_key.items()}
