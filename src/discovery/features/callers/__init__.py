"""Callers: which nodes look up which services, as the agents have seen it.

Each agent counts its lookups in a bounded *record*, and reports the whole record to a server. The servers keep the records of
all nodes outside the Raft log. An *answer* selects entries from these records, and says what it cannot know.

Where to find what:

- `schema.py` has the answer and the RPC methods, and `record.py` the record.
- `counter.py` counts in an agent, and `agent.py` saves and reports. `collector.py` and `store.py` keep the records on a server.
- `answer.py` computes an answer from the records. `reading.py` collects its inputs on a server, and asks other datacenters.
"""

from typing import Final

from discovery.model.capabilities import Capability
from discovery.model.feature import Feature

from . import schema

FEATURE: Final = Feature(
    package=__name__,
    is_enabled=lambda options: options.callers.enabled,
    paths=("/v1/callers",),
    methods=schema.METHODS,
    capabilities=(Capability("callers", methods=schema.METHODS, disposable=True),),
    cli={"callers": "Shows which nodes look up a service"},
)
