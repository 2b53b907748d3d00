"""Declaration of an optional feature, and the schema that combines the core with all features.

A feature is a directory in `features/`. Its modules have the same names in every feature; a small feature has only some of them.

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
| `commands.py` | CLI commands                                              | when called                                       |
| `static/`     | its pages of the web UI                                   | by the browser, on demand                         |
"""

from collections.abc import Callable, Iterable, Mapping
from functools import reduce
from operator import or_
from types import GenericAlias
from typing import Any, Final, Literal, NamedTuple

import msgspec

from discovery.base.errors import NEWER_FORMAT_ADVICE
from discovery.base.extras import format_install_command

from .capabilities import ACL_CONDITIONS, DELAYS, DIGESTS, EXCLUSIVE_NAMES, LOCK_DELAYS, NEW_RULES, ORIGIN, SPLITS, Capability
from .commands import CORE_COMMANDS, FIRST_DISPOSABLE, Command, Skipped, UnknownCommand, convert_field
from .rpc.methods import CORE_METHODS, INTERNAL_CHANGES, Method
from .rpc.requests import get_followed_prefix, merge_changes
from .snapshot_rows import CORE_SECTIONS

START_BYTES: Final = 64
"""Number of bytes at the start of a snapshot that are read to recognize its format."""


class SnapshotFormat(NamedTuple):
    """Snapshot format of another product, such as Consul or etcd.

    The format is recognized by the bytes `signature` at `offset`. The offset counts from the start of the state inside an
    archive, or from the start of a file that is not an archive.

    `module` has a class `Conversion`, whose constructor verifies a seekable file or raises `RequestFailed`. A `Conversion` has
    `meta`, yields the state in our format from `encode()`, and reports with `describe()`, `count_rows()` and `describe_losses()`.
    """

    program: str
    module: str
    signature: bytes
    offset: int = 0


class KeyRead(NamedTuple):
    """Declaration of an RPC method that reads keys, so that a server can pass it on to the Raft groups that serve these keys.

    `get_prefix` returns the prefix of the keys in a request, or None if the request is for the main group. Each group that has
    such keys gets the request. If there are several, `merge(request, replies)` combines their replies. Without `merge`, only the
    group that serves the key `get_prefix(request)` gets the request. The feature's `rpc.py` adds the endpoint in
    `install_key_reads(group)`.

    `is_feed` marks a method that waits for the changes after an index. The main group gets such a request, unless its prefix lies
    within a prefix that is split into ranges. If several groups get it, the request has a `max_index` up to which none of these
    groups will make further changes.
    """

    method: Method[Any, Any]
    get_prefix: Callable[[Any], str | None]
    merge: Callable[[Any, list[Any]], Any] | None = None
    is_feed: bool = False


class Metric(NamedTuple):
    """Declaration of a metric.

    The feature passes it to `Metrics.gauge`, `counter` or `sample` to get the object that records values. Every agent exports the
    metric from its start, even while the feature is off. Only the leader reports a `leader_gauge`, and only while it has a value.
    Any agent reports an `optional_gauge` while it has a value.
    A `duration` is observed in seconds. `initial` is the first value of a gauge. Only a `leader_gauge` may have `labels`. Its
    values then come from the function that the feature passes to `Metrics.set_reader`.
    """

    name: str
    kind: Literal["counter", "duration", "gauge", "leader_gauge", "optional_gauge"]
    help: str
    initial: float | None = None
    labels: tuple[str, ...] = ()


class Feature(NamedTuple):
    """Declaration of an optional feature. Add a field only if several features need it."""

    package: str
    """Name of the feature's package: its `__name__`."""

    commands: tuple[type[Command[object]], ...] = ()
    """Types of the commands that the feature writes to the Raft log."""
    without_journal: tuple[type[Command[object]], ...] = ()
    """Commands for which the store records no undo information, to save time.

    Their changes cannot be rolled back, and they must not change the core's tables.
    """
    needs_space: Callable[[Command[object]], bool] | None = None
    """Function that returns whether a command of this feature may add data.

    A server that is short of disk space or memory rejects such commands.
    """
    sections: Mapping[int, tuple[str, Any]] = {}
    """Name and row type of each snapshot section, by its number."""
    capabilities: tuple[Capability, ...] = ()

    methods: tuple[Method[Any, Any], ...] = ()
    """RPC methods of the feature. Its `rpc.py` adds their endpoints."""
    key_reads: tuple[KeyRead, ...] = ()
    """Routing declarations for the feature's RPC methods that read keys, which other Raft groups may serve."""
    starts_on_server: Callable[[Any], bool] | None = None
    """Function that decides from the agent's `Options` whether a server installs `rpc.py` at its start, instead of on first use.
    """

    paths: tuple[str, ...] = ()
    """Path prefixes of the feature's HTTP routes."""
    home: Callable[[Any], str] | None = None
    """Function that returns, from the `HttpOptions`, the path at which to serve the feature's web pages, if any.

    The pages are the route `PAGES` in its `http.py`. Requests for `/` are redirected to this path.
    """

    is_enabled: Callable[[Any], bool] | None = None
    """Function that decides from the agent's `Options` whether to run the feature's `agent.py`.

    It never affects the replicated state.
    """
    client_tag: str = ""
    """Gossip tag that servers set (`Members.set_own_tag`) to make client agents run the feature's `client.py`."""
    starts_on_reload: bool = False
    """Whether a configuration reload can enable the feature. If so, its configuration keys must be reloadable."""
    keys: tuple[str, ...] = ()
    """Prefixes of the configuration keys that the feature's `validation.py` checks."""
    metrics: tuple[Metric, ...] = ()

    has_external_data: bool = False
    """Whether other processes hold a part of the feature's replicated data, which backups must include.

    See `server/external_data.py`. The feature's `local_files.py` finds the files of these processes (`server/external_files.py`).
    """
    snapshot_format: SnapshotFormat | None = None
    """Format of another product's snapshots that this feature can convert to ours, if any."""

    cli: Mapping[str, str] = {}
    """One-line description of each CLI command of the feature, by the words of the command.

    For example, the key `acl auth-method` adds `auth-method` to the group `acl`. That command is defined as `AUTH_METHOD` in
    `commands.py` or in `commands/auth_method.py`. If the feature also has a command that consists of only the last word, all
    words form the name: `kv history` is `KV_HISTORY`.
    """

    requires: tuple[str, ...] = ()
    """Names of the features that this one imports."""
    extra: str = ""
    """Name of the pip extra with the libraries that the feature needs. It is a key of `extras.LIBRARIES`."""

    @property
    def name(self) -> str:
        return self.package.rpartition(".")[2]

    def describe_missing_library(self, error: ModuleNotFoundError) -> str:
        """Return a message for the operator that says what to install."""
        advice = f"install it with: {format_install_command(self.extra)}" if self.extra else "repeat the installation"
        return f"the feature {self.name} does not have the module {error.name}, {advice}"


class Schema:
    """Commands, RPC methods, snapshot sections and capabilities of the core and of `features`.

    Callers must always pass the features, because a store without one would silently skip that feature's disposable data.
    Raises `ValueError` if a tag, a method, a section, a capability, a path or a metric is declared twice.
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
            part: each for each in self.capabilities.values() if not each.is_pairwise for part in (*each.commands, *each.methods)
        }
        """Capability that each type of command and each RPC method needs. The oldest commands and methods need none."""
        self.sections = dict(sorted(_unique("section number", (pair for f in whole for pair in f.sections.items())).items()))
        """Name and row type of each snapshot section by its number, in the order of the snapshot."""
        _unique("section", self.sections.values())
        self.owners: Mapping[object, Feature] = {
            part: f for f in self.features for part in (*f.commands, *(name for name, _ in f.sections.values()))
        }
        """Map from each command type and each snapshot section name to the feature that declares it."""
        self.without_journal = frozenset(command for f in whole for command in f.without_journal)
        self.row_decoders = {
            number: msgspec.msgpack.Decoder(GenericAlias(list, (kind,)), dec_hook=lambda kind, value: kind(value))
            for number, (_, kind) in self.sections.items()
        }
        """Decoder for a list of rows, by the number of their section."""
        _unique("path", ((path, f) for f in whole for path in f.paths))
        self.metrics = tuple(_unique("metric", ((m.name, m) for f in whole for m in f.metrics)).values())
        """Metrics that the features declare."""
        union: Any = reduce(or_, self.commands.values())
        self._block_decoder = msgspec.msgpack.Decoder(list[union], dec_hook=convert_field)

    def encode_capabilities(self) -> str:
        """Return the names of all capabilities, separated by spaces. Gossip tags and the log's metadata use this form."""
        return " ".join(sorted(self.capabilities))

    def find_unknown(self, names: Iterable[str]) -> list[str]:
        """Return those of `names` that are not capabilities of this release, sorted."""
        return sorted(name for name in names if name not in self.capabilities)

    def find_format(self, start: bytes) -> SnapshotFormat | None:
        """Recognize another product's snapshot from its first bytes. Return its format, or None if no feature converts it."""
        formats = (feature.snapshot_format for feature in self.features)
        return next((each for each in formats if each and start.startswith(each.signature, each.offset)), None)

    def decode_block(self, data: bytes) -> list[Command[object]]:
        """Decode a block of the log. Raises `UnknownCommand`, or another `msgspec.DecodeError` if it is malformed."""
        try:
            return self._block_decoder.decode(data)
        except msgspec.ValidationError:
            return [self._decode_command(each) for each in msgspec.msgpack.decode(data, type=list[msgspec.Raw])]

    def _decode_command(self, encoded: msgspec.Raw) -> Command[object]:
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
    capabilities=(ACL_CONDITIONS, DELAYS, DIGESTS, EXCLUSIVE_NAMES, LOCK_DELAYS, NEW_RULES, ORIGIN, SPLITS),
)


def _unique[K, V](kind: str, pairs: Iterable[tuple[K, V]]) -> dict[K, V]:
    found: dict[K, V] = {}
    for key, value in pairs:
        if key in found:
            raise ValueError(f"{kind} {key} is declared twice")
        found[key] = value
    return found
