"""Difference between two conversions, as a partial snapshot. Servers apply it much faster than a whole one."""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from discovery.base.identifiers import fold
from discovery.model.snapshot_rows import ScopeRow
from discovery.state.session import is_session_check

from .conversion import SCHEMA, Conversion

_CATALOG: Final = ("nodes", "services", "checks")
_ALWAYS_REPLACED: Final = ("sessions", "queries", "coordinates")
_NEVER_REPLACED: Final = {name for name, _ in SCHEMA.sections.values()} - {"kv", *_CATALOG, *_ALWAYS_REPLACED}


def encode_difference(old: Conversion, new: Conversion) -> Iterator[bytes]:
    """Return a snapshot that brings a cluster from the state `old` to `new`. It is whole if rarely changed tables differ."""
    if any(old.sections[name] != new.sections[name] for name in _NEVER_REPLACED):
        return new.encode()
    # The leader may have changed the restored state: it ends sessions with their locks and checks, and removes failed nodes.
    keys = {entry.key for entry in old.sections["kv"] if entry.session}
    nodes = set(map(fold, old.failed_nodes)) | {fold(check.node) for check in old.sections["checks"] if is_session_check(check)}
    keys |= _find_changed(old.sections["kv"], new.sections["kv"], lambda entry: entry.key)
    for name in _CATALOG:
        nodes |= _find_changed(old.sections[name], new.sections[name], lambda row: fold(row.node))
    sections = {name: new.sections[name] for name in _ALWAYS_REPLACED}
    sections |= {name: [row for row in new.sections[name] if fold(row.node) in nodes] for name in _CATALOG}
    sections["kv"] = [entry for entry in new.sections["kv"] if entry.key in keys]
    sections["scope"] = [ScopeRow(sorted(keys), sorted(nodes))]
    return new.encode_sections(sections)


def _find_changed(old: Sequence[Any], new: Sequence[Any], name_of: Callable[[Any], str]) -> set[str]:
    """Return the names of the rows that were added, changed or removed. Most unchanged rows are the same objects."""
    shared = set(map(id, old)).intersection(map(id, new))
    versions: defaultdict[str, tuple[list[Any], list[Any]]] = defaultdict(lambda: ([], []))
    for side, rows in enumerate((old, new)):
        for row in rows:
            if id(row) not in shared:
                versions[name_of(row)][side].append(row)
    return {name for name, (before, after) in versions.items() if before != after}
