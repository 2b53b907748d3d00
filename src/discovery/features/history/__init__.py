"""History of checks, registrations, selected keys and objects such as tokens, recorded in a local SQLite file.

The state store holds only the current state, so it cannot show when a service failed or which value a key had yesterday. An agent
with `history.retention` set therefore reads the servers' change feed and stores each change as a row. Such an agent is called a
*recorder*. Its file is not replicated, but a new server copies it once. If a recorder misses changes, it stores a *gap*: a
period for which rows may be missing.

Package layout:

- `records.py` defines the rows. `tables.py`, `writer_totals.py` and `store.py` define the file.
- `recording/` writes to the file. Start with `recording/followers.py`.
- `reading/` serves the queries that arrive through `http.py`. `commands/` implements the CLI.
- `erasures.py` and `state.py` let an operator erase a key's values from every recorder's file.
"""

from typing import Final

from discovery.model.capabilities import Capability
from discovery.model.feature import Feature, KeyRead, Metric

from . import records, schema

_KEY_FEEDS: Final = (records.HISTORY_KEY_CHANGES, records.SERVER_KEY_CHANGES)
_KEY_LISTS: Final = (records.HISTORY_KEY_VALUES, records.SERVER_KEY_VALUES)
_FEEDS: Final = (records.HISTORY_CATALOG_CHANGES, records.HISTORY_OBJECT_CHANGES, *_KEY_FEEDS)
_METHODS: Final = (*_FEEDS, *_KEY_LISTS, schema.HISTORY_READ, *schema.ERASURE_METHODS)
_COMMANDS: Final = (schema.ErasureChange,)
_SECTIONS: Final = ("history_erasures", "history_recorders")

COPY: Final = Capability("copy", methods=(records.HISTORY_COPY,), disposable=True, is_pairwise=True)

STOPPED: Final = Metric("history.stopped", "gauge", "1 while the history cannot record", initial=0)
SIZE_BYTES: Final = Metric("history.size_bytes", "gauge", "Size of the history")
GAPS: Final = Metric("history.gaps", "counter", "Gaps in the history, excluding those caused by its size limits")

FEATURE: Final = Feature(
    package=__name__,
    is_enabled=lambda options: options.history.retention > 0,
    keys=("history.", "acl.tokens.history"),
    paths=("/v1/history/",),
    cli={
        "history": "Shows past changes to services, nodes and checks",
        "kv history": "Shows a key's previous values",
        "kv rollback": "Rolls a key back to a previous value",
    },
    commands=_COMMANDS,
    sections={140: (_SECTIONS[0], schema.Erasure), 141: (_SECTIONS[1], schema.KeyRecorder)},
    methods=(*_METHODS, records.HISTORY_COPY),
    key_reads=(
        *(KeyRead(method, records.get_part, records.merge_key_changes, is_feed=True) for method in _KEY_FEEDS),
        *(KeyRead(method, records.get_page_start) for method in _KEY_LISTS),
    ),
    capabilities=(Capability("history", commands=_COMMANDS, methods=_METHODS, sections=_SECTIONS, disposable=True), COPY),
    metrics=(STOPPED, SIZE_BYTES, GAPS),
)
