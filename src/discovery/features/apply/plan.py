"""Comparison of the files with the cluster. Pure.

Both sides become *documents*: dictionaries with the field names of the HTTP API, in a normal form without defaults and indexes.
Some parts of an object belong to the running cluster, such as the status of a check. `Rules.preserve` copies them from the stored
document into the wanted one, so that they neither count as a difference nor get lost in a write.
"""

from collections.abc import Iterator, Mapping, Sequence
from enum import Enum, IntEnum, auto
from typing import Any, NamedTuple

from discovery.acl.rules import matches_pattern
from discovery.base.identifiers import fold

type Document = dict[str, Any]


class Stored(NamedTuple):
    """Object in the cluster. `protection` is the reason to leave it alone, if there is one."""

    document: Document
    modify_index: int
    id: str = ""
    protection: str = ""
    part_indexes: Mapping[tuple[str, str], int] = {}


class Declared(NamedTuple):
    """Object in the directory. `file` is the first file that describes it."""

    document: Document
    file: str


class Effect(Enum):
    CREATE = "+"
    UPDATE = "~"
    DELETE = "-"
    """Deletion of an object, or of some of its parts."""
    SKIP = "!"


class Stage(IntEnum):
    """Order of the writes. Restrictions precede grants, so that an interruption leaves no access that neither side has."""

    DEPENDENCY = auto()
    RESTRICTION = auto()
    MIXED = auto()
    ROLE = auto()
    GRANT = auto()
    DATA = auto()
    KEYS = auto()
    DELETION = auto()


class Change(NamedTuple):
    kind: str
    effect: Effect
    name: str
    old: Stored | None
    new: Document | None
    file: str = ""

    @property
    def before(self) -> Document:
        return self.old.document if self.old else {}


class Rules:
    """Rules for comparing the objects of one kind. The defaults fit a kind without runtime state."""

    name: str
    """Name of the kind's directory, and of its scope in `apply.hcl`."""

    def get_name(self, document: Document) -> str:
        return str(document.get("Name", ""))

    def identify(self, document: Document) -> str:
        return fold(self.get_name(document))

    def is_owned(self, name: str, patterns: Sequence[str]) -> bool:
        name = fold(name)
        return any(matches_pattern(name, fold(each)) if "*" in each else name == fold(each) for each in patterns)

    def preserve(self, wanted: Document, _stored: Document, /) -> Document:
        """Return `wanted` with the runtime state of the stored object."""
        return wanted

    def keep_parts(self, wanted: Document, _stored: Document, /) -> Document:
        """Return `wanted` with the stored parts that only `-prune` may delete."""
        return wanted

    def explain_use(self, _stored: Document, /) -> str:
        """Return why `-prune` must not delete an object that a file may still change, or an empty text."""
        return ""

    def rank(self, _change: Change, /) -> tuple[int, ...]:
        """Return the sort key of a creation or an update, which begins with its `Stage`."""
        return (Stage.DATA,)

    def complete(self, wanted: Document, stored: Document) -> Document:
        """Return the document to write: `wanted` with the runtime state and the secrets that the files leave to the cluster."""
        return self.preserve(self.unmask(wanted, stored), stored)

    def is_equal(self, wanted: Document, stored: Document) -> bool:
        """Return whether a write of `wanted` would change nothing, as far as the token can see."""
        wanted = self.complete(wanted, stored)
        return wanted == self.unmask(stored, wanted)

    def unmask(self, document: Document, _other: Document, /) -> Document:
        """Return `document` with the secrets of the other one wherever a read has replaced them with a mask."""
        return document


def list_changes(rules: Rules, declared: Mapping[str, Declared], stored: Mapping[str, Stored]) -> Iterator[Change]:
    """Yield the differences of one kind. Both mappings contain only objects within the scope, by `Rules.identify`."""
    for key, (wanted, file) in sorted(declared.items()):
        name = rules.get_name(wanted)
        if (old := stored.get(key)) is None:
            yield Change(rules.name, Effect.CREATE, name, None, wanted, file)
        elif not rules.is_equal(wanted, old.document):
            new = rules.complete(wanted, old.document)
            if old.protection:
                yield Change(rules.name, Effect.SKIP, name, old, new, file)
                continue
            kept = rules.keep_parts(new, old.document)
            if not rules.is_equal(kept, old.document):
                yield Change(rules.name, Effect.UPDATE, name, old, kept, file)
            if kept != new:
                yield Change(rules.name, Effect.DELETE, name, old._replace(document=kept), new, file)
    for old in (stored[key] for key in sorted(stored.keys() - declared.keys()) if not stored[key].protection):
        use = rules.explain_use(old.document)
        effect = Effect.SKIP if use else Effect.DELETE
        yield Change(rules.name, effect, rules.get_name(old.document), old._replace(protection=use), None)


def rank_access(before: Mapping[Any, float], after: Mapping[Any, float]) -> Stage:
    """Return the stage of a change of rules. A level is negative for a denial, and a missing rule has the level 0."""
    steps = [after.get(key, 0) - before.get(key, 0) for key in before.keys() | after.keys()]
    if all(step <= 0 for step in steps):
        return Stage.RESTRICTION
    return Stage.GRANT if all(step >= 0 for step in steps) else Stage.MIXED
