"""Declaration of an optional feature, and the schema that combines the core with all features.

A feature is a folder in `features/`. Its modules have the same names in every feature; a small feature has only some of them.

| module        | content                                                   | imported                                          |
|---------------|-----------------------------------------------------------|---------------------------------------------------|
| `__init__.py` | `FEATURE`, the declaration                                | by every agent                                    |
| `schema.py`   | records, log commands, RPC methods; pure                  | by every agent                                    |
| `state.py`    | `State`: tables, handlers of commands, snapshot rows; pure | by servers, with the first command, row or read  |
| `rpc.py`      | `install(server)`: endpoints with rules, leader tasks     | by servers, if enabled, or with the first request |
| `http.py`     | `ROUTES`, each with its access rule                       | with the first request below one of `paths`       |
| `agent.py`    | `run(agent)`, an asynchronous context manager             | if enabled                                        |
| `client.py`   | `run(client)`, a task that may set a `KeyRouter`          | by client agents, while a server has `client_tag` |
| `validation.py` | defaults, errors and warnings (`config/features.py`)    | if one of its `keys` is set                       |
| `commands.py` | commands of the program                                   | when called                                       |
| `static/`     | its pages of the web interface (docs/ui.md)               | by the browser, on demand                         |
"""

from collections.abc import Callable, Iterable, Mapping
from functools import reduce
from operator import or_
from types import GenericAlias
from typing import Any, Final, Literal, NamedTuple, TypeVar

import msgspec

from .capabilities import DELAYS, DIGESTS, ORIGIN, Capability
from .commands import CORE_COMMANDS, FIRST_DISPOSABLE, Command, Skipped, UnknownCommand, convert_field
from .errors import NEWER_FORMAT_ADVICE
from .extras import format_install_command
from .methods import CORE_METHODS, INTERNAL_CHANGES, Method
from .requests import get_followed_prefix, merge_changes
from .snapshot_rows import CORE_SECTIONS

START_BYTES: Final = 64
"""Bytes by which the format of a state or a file is recognized."""

_K = TypeVar("_K")
_V = TypeVar("_V")


class SnapshotFormat(NamedTuple):
    """Format of the snapshots of another program. They have `signature` at `offset` of the state, or of a file without archive.

    `module` has a class `Conversion`, whose constructor verifies a seekable file or raises `RequestFailed`. It has `meta`, yields
    the state in our format from `encode()`, and reports with `describe()`, `count_rows()` and `describe_losses()`.
    """

    program: str
    module: str
    signature: bytes
    offset: int = 0


class KeyRead(NamedTuple):
    """RPC method that reads keys, and that a server therefore passes on to the Raft groups that serve them.

    `get_prefix` returns the prefix of the keys in a request, or None if the request is for the main group. Each group that has
    such keys gets the request, and `merge(request, replies)` is the reply if there are several. Without `merge`, the group of the
    key `get_prefix(request)` gets it. The feature's `rpc.py` adds the endpoint in `install_key_reads(group)`.

    `is_feed`: the method waits for the changes after an index. Unless its prefix lies within a ranged prefix, the main group gets
    it. Several groups get it with `max_index`: none of them will have another change up to that index.
    """

    method: Method[Any, Any]
    get_prefix: Callable[[Any], str | None]
    merge: Callable[[Any, list[Any]], Any] | None = None
    is_feed: bool = False


class Metric(NamedTuple):
    """Series without labels. The feature passes it to `Metrics.gauge`, `counter` or `sample`, which return its instrument.

    Every agent has the series from its start, also while the feature is off. Only the leader reports a `leader_gauge`, and only
    while it has a value. A `duration` is observed in seconds. `initial` is the first value of a gauge.
    """

    name: str
    kind: Literal["counter", "duration", "gauge", "leader_gauge"]
    help: str
    initial: float | None = None


class Feature(NamedTuple):
    """Declaration of an optional feature. Add a field only if several features need it."""

    package: str
    """Name of the feature's package: its `__name__`."""

    commands: tuple[type[Command], ...] = ()
    """Log commands."""
    without_journal: tuple[type[Command], ...] = ()
    """Those of `commands` that are applied without a journal, for speed. They cannot be undone and do not change core tables."""
    needs_space: Callable[[Command], bool] | None = None
    """Tells whether one of its commands may add data. A server with little disk space refuses those."""
    sections: Mapping[int, tuple[str, Any]] = {}
    """Name and row type of each snapshot section, by its number."""
    capabilities: tuple[Capability, ...] = ()

    methods: tuple[Method[Any, Any], ...] = ()
    """RPC methods. `rpc.py` adds their endpoints."""
    key_reads: tuple[KeyRead, ...] = ()
    """Those of `methods` that read keys."""
    starts_on_server: Callable[[Any], bool] | None = None
    """Tells from the agent's `Options` whether a server installs `rpc.py` at its start, and not only when it is first needed."""

    paths: tuple[str, ...] = ()
    """Prefixes of the HTTP paths of its routes."""
    home: Callable[[Any], str] | None = None
    """Tells from the `HttpOptions` at which path to serve the route `PAGES` of `http.py`, if at any. `/` redirects there."""

    is_enabled: Callable[[Any], bool] | None = None
    """Tells from the agent's `Options` whether to run `agent.py`. It never affects the replicated state."""
    client_tag: str = ""
    """Gossip tag by which servers make client agents run its `client.py` (`ServerContext.set_gossip_tag`)."""
    starts_on_reload: bool = False
    """Whether a reload can enable it. Its keys must be reloadable then."""
    keys: tuple[str, ...] = ()
    """Prefixes of the configuration keys whose rules are in its `validation.py`."""
    metrics: tuple[Metric, ...] = ()

    has_external_data: bool = False
    """Whether other processes hold a part of its replicated data, which backups must include (`server/external_data.py`).

    Its `local_files.py` finds their files (`server/external_files.py`).
    """
    snapshot_format: SnapshotFormat | None = None
    """Snapshots of another program that it converts."""

    cli: Mapping[str, str] = {}
    """Synopsis of each command of the program, by its words. `acl auth-method` adds `auth-method` to the group `acl`.

    That command is `AUTH_METHOD` in `commands.py`, or in `commands/auth_method.py`. If the feature also has a command with
    only the last word, all words form the name: `kv history` is `KV_HISTORY`.
    """

    requires: tuple[str, ...] = ()
    """Names of the features that this one imports."""
    extra: str = ""
    """The key of its libraries in `extras.LIBRARIES`."""

    @property
    def name(self) -> str:
        return self.package.rpartition(".")[2]

    def describe_missing_library(self, error: ModuleNotFoundError) -> str:
        """Return a message for the operator that says what to install."""
        advice = f"install it with: {format_install_command(self.extra)}" if self.extra else "repeat the installation"
        return f"the feature {self.name} lacks the module {error.name}, {advice}"


class Schema:
    """Commands, RPC methods, snapshot sections and capabilities of the core and of `features`.

    There is no default: a store without some feature would skip its disposable data silently. Raises `ValueError` if a tag, a
    method, a section, a capability, a path or a metric is declared twice.
    """

    def __init__(self, features: Iterable[Feature]) -> None:
        self.features = tuple(features)
        whole = (_CORE, *self.features)
        self.methods: Mapping[str, Method[Any, Any]] = _unique("RPC method", ((m, m) for f in whole for m in f.methods))
        """All RPC methods by name."""
        self.key_reads = tuple(read for f in whole for read in f.key_reads)
        self.commands = _unique("command tag", ((c.__struct_config__.tag, c) for f in whole for c in f.commands))
        """All log commands by tag."""
        self.capabilities = _unique("capability", ((c.name, c) for f in whole for c in f.capabilities))
        """All capabilities by name."""
        self.capability_of: dict[object, Capability] = {
            part: each for each in self.capabilities.values() for part in (*each.commands, *each.methods)
        }
        """The capability that a type of command or an RPC method needs. Those of release 0.2.0 need none."""
        self.sections = dict(sorted(_unique("section number", (pair for f in whole for pair in f.sections.items())).items()))
        """Name and row type of each snapshot section by its number, in the order of the snapshot."""
        _unique("section", self.sections.values())
        self.owners: Mapping[object, Feature] = {
            part: f for f in self.features for part in (*f.commands, *(name for name, _ in f.sections.values()))
        }
        """The feature that declares a type of command or the name of a section."""
        self.without_journal = frozenset(command for f in whole for command in f.without_journal)
        self.row_decoders = {
            number: msgspec.msgpack.Decoder(GenericAlias(list, (kind,)), dec_hook=lambda kind, value: kind(value))
            for number, (_, kind) in self.sections.items()
        }
        """Decoder for a list of rows, by the number of their section."""
        _unique("path", ((path, f) for f in whole for path in f.paths))
        self.metrics = tuple(_unique("metric", ((m.name, m) for f in whole for m in f.metrics)).values())
        """Series of all features."""
        union: Any = reduce(or_, self.commands.values())
        self._block_decoder = msgspec.msgpack.Decoder(list[union], dec_hook=convert_field)

    def encode_capabilities(self) -> str:
        """Return the names of all capabilities as one text, as it stands in gossip tags and in the metadata of the log."""
        return " ".join(sorted(self.capabilities))

    def find_unknown(self, names: Iterable[str]) -> list[str]:
        """Return those of `names` that are not capabilities of this release, sorted."""
        return sorted(name for name in names if name not in self.capabilities)

    def find_format(self, start: bytes) -> SnapshotFormat | None:
        """Return the format of another program that begins with `start`, if a feature converts it."""
        formats = (feature.snapshot_format for feature in self.features)
        return next((each for each in formats if each and start.startswith(each.signature, each.offset)), None)

    def decode_block(self, data: bytes) -> list[Command]:
        """Decode a block of the log. Raises `UnknownCommand`, or another `msgspec.DecodeError` if it is malformed."""
        try:
            return self._block_decoder.decode(data)
        except msgspec.ValidationError:
            return [self._decode_command(each) for each in msgspec.msgpack.decode(data, type=list[msgspec.Raw])]

    def _decode_command(self, encoded: msgspec.Raw) -> Command:
        tag = msgspec.msgpack.decode(encoded, type=_AnyCommand).tag
        if tag in self.commands:
            return msgspec.msgpack.decode(encoded, type=self.commands[tag], dec_hook=convert_field)
        if FIRST_DISPOSABLE <= tag <= 0xFF:
            return Skipped()
        raise UnknownCommand(f"command {tag} is unknown; {NEWER_FORMAT_ADVICE}")


class _AnyCommand(msgspec.Struct, array_like=True):
    tag: int


_CORE = Feature(
    "discovery",
    commands=CORE_COMMANDS,
    methods=CORE_METHODS,
    key_reads=(KeyRead(INTERNAL_CHANGES, get_followed_prefix, merge_changes, is_feed=True),),
    sections=CORE_SECTIONS,
    capabilities=(DELAYS, DIGESTS, ORIGIN),
)


def _unique(kind: str, pairs: Iterable[tuple[_K, _V]]) -> dict[_K, _V]:
    found: dict[_K, _V] = {}
    for key, value in pairs:
        if key in found:
            raise ValueError(f"{kind} {key} is declared twice")
        found[key] = value
    return found
