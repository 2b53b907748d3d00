"""State of one client: its transaction, settings and channels. Both the SQL port and `discovery sql` execute statements here.

No transaction of the engine is open between statements, so an idle session blocks nothing.
"""

import contextlib
import random
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from discovery.api_client.client import Client

from . import pg_catalog
from .copy_format import CopyFormat
from .engine import Statement, parse_tree
from .engine.checkpoints import call_at_checkpoints
from .engine.parsing import limit_depth
from .engine.zones import use_zone
from .errors import SqlError, State
from .results import CopyOutput, Cursors, Prepared, Result, Row
from .statements import commands
from .statements.channels import Channels
from .statements.executor import Arguments, Executor
from .statements.interruption import Interruption
from .statements.keys import Conflict
from .statements.lexer import split_statements
from .statements.settings import ONLY_CATALOG, Settings, is_transaction_mode, spell_name
from .statements.transaction import Transaction
from .statements.turns import Turns
from .statements.writes import WRITES, Write
from .tables import Instances
from .types import Column, SqlType

IDLE: Final = "I"
IN_TRANSACTION: Final = "T"
FAILED: Final = "E"
MAX_REPEATS: Final = 5
_MAX_PAUSE_SECONDS: Final = 1.0
_MAX_SAVEPOINTS: Final = 1000


class _Savepoint(NamedTuple):
    name: str
    restorers: Sequence[Callable[[], None]]


class _Declare(NamedTuple):
    name: str
    query: Prepared


class _Copy(NamedTuple):
    query: Prepared
    output: CopyOutput


class Shared(NamedTuple):
    """What a session shares with the others of its process."""

    keys: Turns
    """Keys that a session is committing, or for which it repeats a statement."""
    statements: Turns
    """Statements that use the engine, by `owner`."""
    owner: str = ""
    list_activity: Callable[[], Sequence[Row]] = list
    """Returns the rows of `pg_stat_activity` that this session may see."""


class Session:
    """One thread at a time may call the methods, except `interrupt`. They block, and raise `SqlError`."""

    def __init__(
        self,
        instances: Instances,
        client: Client,
        timeout_seconds: float = 0,
        *,
        kv_prefix: str = "",
        shared: Shared | None = None,
        idle_seconds: tuple[float, float] = (0, 0),
    ) -> None:
        """Start idle. `timeout_seconds` is the highest `statement_timeout`, which the caller enforces; 0 means no limit.

        `idle_seconds` are the same for the idle timeouts, outside and inside a transaction.
        Queries see only the keys with `kv_prefix`.
        """
        self.status = IDLE
        self.notifications: deque[tuple[str, str]] = deque()
        """Channels and payloads that wait for the client. The caller removes them, and limits their number."""
        self.on_notification: Callable[[], None] = lambda: None
        """Called from any thread after a notification has been added."""
        self.on_deallocate: Callable[[str | None], None] = lambda _: None
        """Removes a prepared statement of the protocol, or all for None."""
        self.on_close_portals: Callable[[], None] = lambda: None
        self.cursors: Cursors | None = None
        """None without the protocol."""
        self._instances = instances
        self._client = client
        self._kv_prefix = kv_prefix
        self._shared = shared or Shared(Turns(), Turns())
        self._settings = Settings(timeout_seconds, idle_seconds)
        self._channels = Channels(self._notify)
        self._executor: Executor | None = None
        self._interruption = Interruption(self._stop_engine)
        self._transaction = Transaction(client, self._interruption.check)
        self._savepoints: list[_Savepoint] = []
        self._is_implicit = False
        self._has_queried = False
        self._permissions_version = 0
        """Version of the permissions with which the transaction has read its keys."""
        self._warnings: list[str] = []

    @property
    def settings(self) -> dict[str, str]:
        """Settings whose changes the protocol reports."""
        return self._settings.list_reported()

    @property
    def is_in_block(self) -> bool:
        """Whether a transaction is open, with or without `BEGIN`."""
        return self._is_implicit or self.status != IDLE

    @property
    def idle_timeout_seconds(self) -> float:
        """Time for which the client may now be silent, or 0 for no limit. A listener is silent by design."""
        if self.is_in_block:
            return self._settings.get_seconds("idle_in_transaction_session_timeout")
        return 0 if self._channels.is_listening else self._settings.get_seconds("idle_session_timeout")

    def start(self, parameters: Mapping[str, str]) -> None:
        """Apply the parameters of a startup message."""
        self._settings.start(parameters)

    def split(self, text: str) -> list[str]:
        return split_statements(text)

    def prepare(self, text: str, parameter_types: Sequence[SqlType | None] = ()) -> Prepared:
        """Check one statement. None stands for a type that is to be inferred."""
        with self._run_statement():
            statements = (split_statements(text) or [""]) if ";" in text else [text]
            if len(statements) > 1:
                raise SqlError(State.SYNTAX_ERROR, "cannot insert multiple commands into a prepared statement")
            command = commands.parse_command(statements[0])
            self._require_usable(command)
            if command is not None:
                return self._prepare_command(command, parameter_types)
            if pg_catalog.is_type_lookup(statements[0]):
                return pg_catalog.TYPE_LOOKUP
            with self._use_engine():
                statement = self._parse(statements[0])
                if (kind := WRITES.get(type(statement.tree))) is not None:
                    write = kind(statement.tree, self._connect(), parameter_types)
                    return Prepared(write, write.parameter_types, write.columns)
                return Prepared(statement, *self._connect().describe(statement, parameter_types))

    def execute(self, prepared: Prepared, parameters: Sequence[object] = ()) -> Result:
        """Execute a statement. Outside a transaction, commit it, and repeat it if another client has changed its keys."""
        with self._run_statement():
            self._require_usable(prepared.statement)
            if len(parameters) != len(prepared.parameter_types):
                message = f"the statement requires {len(prepared.parameter_types)} parameters, but has {len(parameters)}"
                raise SqlError(State.UNDEFINED_PARAMETER, message)
            if self.is_in_block:
                result = self._execute_once(prepared, parameters)
            else:
                result = self._execute_alone(prepared, parameters)
            warnings = list(dict.fromkeys(self._warnings))
            self._warnings.clear()
            return result._replace(warnings=() if self._settings.get("client_min_messages") == "error" else warnings)

    def begin_implicit(self) -> None:
        """Make the statements until `end_implicit` one transaction, unless they begin or end one themselves."""
        self._is_implicit = True

    def end_implicit(self) -> None:
        """Commit, unless `BEGIN` has opened a transaction. The call needs no `begin_implicit` before it."""
        was_implicit = self._is_implicit
        self._is_implicit = False
        if was_implicit and self.status == IDLE:
            with self._run_statement():
                self._commit()

    def fail(self) -> None:
        """Abort the transaction after an error. The methods of the session do so themselves."""
        if self.status == IDLE:
            self._rollback()
        else:
            self.status = FAILED

    def interrupt(self, *, is_timeout: bool = False) -> None:
        """Make the running statement fail with `57014`, unless its write has been sent. Any thread may call this."""
        self._interruption.request(is_timeout=is_timeout)

    def close(self) -> None:
        """Roll back, and free everything."""
        self._rollback()
        self._channels.unlisten(None)
        self._channels.commit()
        executor = self._executor
        self._executor = None
        if executor is not None:
            executor.close()
            self._instances.release(executor.instance)

    # --- Statements ---------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _run_statement(self) -> Iterator[None]:
        try:
            with (
                self._interruption.allow(self._settings.lowered_timeout_seconds),
                call_at_checkpoints(self._interruption.check),
                limit_depth(),
                use_zone(self._settings.get("timezone")),
            ):
                yield
        except BaseException:
            self.fail()
            raise

    def _use_engine(self) -> contextlib.AbstractContextManager[None]:
        return self._shared.statements.take([self._shared.owner], self._interruption.check)

    def _require_usable(self, statement: object) -> None:
        match statement:
            case commands.End() | commands.Empty() | commands.Savepoint(action="ROLLBACK"):
                return
        if self.status == FAILED:
            message = "current transaction is aborted, commands ignored until end of transaction block"
            raise SqlError(State.IN_FAILED_SQL_TRANSACTION, message)

    def _connect(self) -> Executor:
        if self._executor is None:
            with contextlib.ExitStack() as on_error:
                instance = self._instances.open(self._client)
                on_error.callback(self._instances.release, instance)
                self._executor = Executor(
                    instance,
                    self._client,
                    self._interruption.check,
                    self._warnings,
                    self._settings,
                    self._kv_prefix,
                    self._shared.list_activity,
                )
                on_error.pop_all()
        return self._executor

    def _parse(self, text: str) -> Statement:
        statement = Statement(pg_catalog.rewrite(parse_tree(text)))
        if self._settings.get("search_path") == ONLY_CATALOG:
            pg_catalog.require_schemas(statement)
        return statement

    def _prepare_command(self, command: commands.Command, parameter_types: Sequence[SqlType | None]) -> Prepared:
        types = [each or SqlType.TEXT for each in parameter_types]
        if isinstance(command, commands.Fetch):
            return Prepared(command, types, self._get_cursors().get_columns(command.name))
        if not isinstance(command, commands.Declare | commands.Copy):
            return Prepared(command, types, _describe_command(command))
        with self._use_engine():
            statement = self._parse(command.query)
            if statement.target is not None:
                raise SqlError(
                    State.FEATURE_NOT_SUPPORTED, "a write inside COPY or a cursor is not supported", "Use RETURNING alone."
                )
            types, columns = self._connect().describe(statement, parameter_types)
        query = Prepared(statement, types, columns)
        if isinstance(command, commands.Declare):
            return Prepared(_Declare(command.name, query), types, None)
        output = CopyOutput(columns, CopyFormat(command.options, [each.name for each in columns]))
        return Prepared(_Copy(query, output), types, None)

    def _get_cursors(self) -> Cursors:
        if self.cursors is None:
            raise SqlError(State.FEATURE_NOT_SUPPORTED, "cursors need a connection to the SQL port")
        return self.cursors

    def _notify(self, channel: str, payload: str) -> None:
        self.notifications.append((channel, payload))
        self.on_notification()

    def _stop_engine(self) -> None:
        if self._executor is not None:
            self._executor.interrupt()

    def _execute_alone(self, prepared: Prepared, parameters: Sequence[object]) -> Result:
        """Execute and commit. After a conflict, other sessions of this process cannot commit the same keys until it is done."""
        repeats = 0
        held: frozenset[str] = frozenset()
        with contextlib.ExitStack() as turn:
            while True:
                started = time.monotonic()
                result = self._execute_once(prepared, parameters)
                if self.status != IDLE:
                    return result
                if not (was_held := self._transaction.written_keys <= held):
                    turn.close()
                    held = self._transaction.written_keys
                    turn.enter_context(self._shared.keys.take(held, self._interruption.check))
                try:
                    self._interruption.check()
                    self._commit(held)
                except Conflict:
                    if was_held and repeats == MAX_REPEATS:
                        raise
                else:
                    return result
                # A repeat that chose other keys may have lost to this process again. Only the statement timeout limits those.
                repeats += was_held or not repeats
                if was_held:
                    # Clients conflict again unless their attempts are further apart than one of them takes.
                    time.sleep(random.uniform(0, min((time.monotonic() - started) * 3**repeats, _MAX_PAUSE_SECONDS)))

    def _execute_once(self, prepared: Prepared, parameters: Sequence[object]) -> Result:
        statement = prepared.statement
        if statement is pg_catalog.TYPE_LOOKUP.statement:
            types = pg_catalog.look_up_types(parameters[0])
            return Result.public(f"SELECT {len(types)}", types)
        match statement:
            case _Copy(query, output):
                result = self._execute_once(query, parameters)
                return result._replace(tag=f"COPY {len(result.rows)}", copy=output)
            case _Declare(name, query):
                if not self.is_in_block:
                    raise SqlError(State.NO_ACTIVE_SQL_TRANSACTION, "DECLARE CURSOR can only be used in transaction blocks")
                self._get_cursors().declare(name, query, lambda: self._execute_once(query, parameters))
                return Result.public("DECLARE CURSOR")
            case commands.Fetch(name, count):
                if self._get_cursors().get_columns(name) != prepared.columns:
                    message = f'cursor "{name}" has other columns than when this FETCH was prepared'
                    raise SqlError(State.FEATURE_NOT_SUPPORTED, message, "Prepare it again.")
                return self._get_cursors().fetch(name, count)
        if not isinstance(statement, Statement | Write):
            return self._execute_command(statement)
        self._has_queried = True
        with self._use_engine():
            if not self._transaction.has_read:
                self._permissions_version = self._connect().instance.permissions_version
            else:
                self._require_permissions(self._permissions_version)
            tag, rows = self._execute_in_engine(statement, prepared, parameters)
        return Result(tag, rows, partial(self._require_permissions, self._permissions_version))

    def _require_permissions(self, version: int) -> None:
        """Reject rows that were read with earlier permissions. Keys cannot be read again, because updates could be lost."""
        if version != self._connect().instance.permissions_version:
            message = "the permissions of the token have changed since this transaction or cursor read its rows"
            raise SqlError(State.SERIALIZATION_FAILURE, message, "Roll back, and repeat the transaction.")

    def _execute_in_engine(
        self, statement: Statement | Write, prepared: Prepared, parameters: Sequence[object]
    ) -> tuple[str, Sequence[Row]]:
        arguments = Arguments(self._transaction, parameters, prepared.parameter_types)
        if isinstance(statement, Statement):
            rows = self._connect().run(statement, arguments._replace(is_only_query=not self.is_in_block))
            return f"SELECT {len(rows)}", rows
        if self._settings.get("transaction_read_only") == "on":
            raise SqlError(State.READ_ONLY_SQL_TRANSACTION, f"cannot execute {statement.verb} in a read-only transaction")
        return statement.execute(arguments)

    def _execute_command(self, command: object) -> Result:
        match command:
            case commands.Begin():
                if self.status == IN_TRANSACTION:
                    self._warnings.append("there is already a transaction in progress")
                # If a mode is rejected, the transaction fails, so that a script does not continue with separate commits.
                self.status = IN_TRANSACTION
                self._assign(command.modes, is_local=True)
                return Result.public(command.tag)
            case commands.End():
                return Result.public(self._end(command))
            case commands.Savepoint():
                self._use_savepoint(command)
                return Result.public(command.action)
            case commands.Set():
                if command.is_local and not self.is_in_block:
                    self._warnings.append("SET LOCAL and SET TRANSACTION can only be used in transaction blocks")
                self._assign(command.assignments, is_local=command.is_local)
                return Result.public(command.tag)
            case commands.ResetAll():
                self._settings.reset_all()
                return Result.public("RESET")
            case commands.Show(name):
                return Result.public("SHOW", self._settings.list_all() if name is None else [(self._settings.get(name),)])
            case commands.Listen(channel):
                self._channels.listen(self._connect().instance, channel)
                return Result.public("LISTEN")
            case commands.Unlisten(channel):
                self._channels.unlisten(channel)
                return Result.public("UNLISTEN")
            case commands.Deallocate(name):
                self.on_deallocate(name)
                return Result.public("DEALLOCATE ALL" if name is None else "DEALLOCATE")
            case commands.Close(name):
                self._get_cursors().close(name)
                return Result.public("CLOSE CURSOR")
            case commands.CloseAll():
                self.on_close_portals()
                return Result.public("CLOSE CURSOR ALL")
            case commands.Discard(subject):
                if subject == "ALL":
                    self._discard_all()
                return Result.public(f"DISCARD {subject}")
        return Result.public("")

    def _assign(self, assignments: commands.Assignments, *, is_local: bool) -> None:
        for name, value in assignments:
            was_read_only = self._settings.get("transaction_read_only") == "on"
            self._settings.set(name, value, is_local=is_local)
            if self._has_queried and was_read_only and self._settings.get("transaction_read_only") == "off":
                raise SqlError(State.ACTIVE_SQL_TRANSACTION, "transaction read-write mode must be set before any query")

    def _discard_all(self) -> None:
        if self.status != IDLE:
            raise SqlError(State.ACTIVE_SQL_TRANSACTION, "DISCARD ALL cannot run inside a transaction block")
        self.on_close_portals()
        self.on_deallocate(None)
        self._settings.reset_all()
        self._channels.unlisten(None)

    # --- Transactions -------------------------------------------------------------------------------------------------

    def _end(self, command: commands.End) -> str:
        """Commit or roll back, and return the tag."""
        if self.status == IDLE:
            if command.is_chained:
                raise SqlError(State.NO_ACTIVE_SQL_TRANSACTION, "AND CHAIN can only be used in transaction blocks")
            self._warnings.append("there is no transaction in progress")
        modes = tuple((name, value) for name, value in self._settings.list_all() if is_transaction_mode(name))
        is_commit = command.is_commit and self.status != FAILED
        if is_commit:
            self._commit()
        else:
            self._rollback()
        self.on_close_portals()
        if command.is_chained:
            self._assign(modes, is_local=True)
            self.status = IN_TRANSACTION
        return "COMMIT" if is_commit else "ROLLBACK"

    def _use_savepoint(self, command: commands.Savepoint) -> None:
        if self.status == IDLE:
            raise SqlError(State.NO_ACTIVE_SQL_TRANSACTION, "savepoints can only be used in transaction blocks")
        if command.action == "SAVEPOINT":
            if len(self._savepoints) >= _MAX_SAVEPOINTS:
                raise SqlError(State.PROGRAM_LIMIT_EXCEEDED, f"a transaction can have at most {_MAX_SAVEPOINTS} savepoints")
            restorers = (self._transaction.save(), self._settings.save(), self._channels.save())
            closers = () if self.cursors is None else (self.cursors.save(),)
            self._savepoints.append(_Savepoint(command.name, restorers + closers))
            return
        positions = [position for position, savepoint in enumerate(self._savepoints) if savepoint.name == command.name]
        if not positions:
            raise SqlError(State.INVALID_SAVEPOINT_SPECIFICATION, f'savepoint "{command.name}" does not exist')
        del self._savepoints[positions[-1] + 1 :]
        if command.action == "RELEASE":
            self._savepoints.pop()
            return
        for restore in self._savepoints[-1].restorers:
            restore()
        self.status = IN_TRANSACTION

    def _commit(self, held: frozenset[str] = frozenset()) -> None:
        """Store the changes. The transaction also ends if that fails. The caller holds either all written keys or none."""
        try:
            with self._shared.keys.take(self._transaction.written_keys - held, self._interruption.check):
                self._transaction.commit()
            self._settings.commit()
            self._channels.commit()
        finally:
            self._rollback()

    def _rollback(self) -> None:
        self._transaction = Transaction(self._client, self._interruption.check)
        self._settings.rollback()
        self._channels.rollback()
        self._savepoints.clear()
        self._has_queried = False
        self.status = IDLE


def _describe_command(command: commands.Command) -> list[Column] | None:
    if not isinstance(command, commands.Show):
        return None
    return [Column(name, SqlType.TEXT) for name in (("name", "setting") if command.name is None else (spell_name(command.name),))]
