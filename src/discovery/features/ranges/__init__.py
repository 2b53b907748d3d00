"""Ranges: parts of the KV store that run in their own Raft groups, so that they can scale independently.

Terms:

- The *main group* is the Raft group of all servers. It stores everything that is not in a range. Its leader is the *main leader*.
  *Group* alone means either the main group or a range.
- A *ranged prefix* is a key prefix that an operator has moved out of the main group. One or more *ranges* store its keys.
- A *span* is a contiguous interval of keys. The group that serves a span *owns* it.
- A *key group* is a set of keys that always stay in the same range, so that one transaction can use them all.
- The *range table* lists the prefixes, ranges and replicas. It is stored in the main group.
- A *move* transfers a span from a *source* group to a *target* group. Splits and merges are moves.
- A *range process* is a child process of a server that runs replicas of ranges.
- The *controller* runs on the main leader. It decides where to place replicas, and when to split or merge ranges.
- The *router* sends each request to the groups that own its keys.
- Each group has its own state index, which is also called its *counter*.

Start with `schema/__init__.py`. docs/contributing/architecture.md lists the hooks that ranges use in the core.
"""

from typing import Any, Final

from discovery.model.capabilities import Capability
from discovery.model.feature import Feature, Metric
from discovery.model.rpc.methods import Method

from . import schema
from .schema import backups as backup_schema
from .schema import control
from .schema import leader as leader_schema
from .schema import routing as routing_schema

_METHODS: Final[tuple[Method[Any, Any], ...]] = (
    *control.METHODS,
    *leader_schema.METHODS,
    *routing_schema.METHODS,
)
_COMMANDS: Final = (*schema.COMMANDS, *backup_schema.COMMANDS)

RANGES: Final = Capability(
    schema.CAPABILITY_NAME, commands=_COMMANDS, methods=_METHODS, sections=tuple(name for name, _ in schema.SECTIONS.values())
)

RANGE_COUNT: Final = Metric("ranges.count", "leader_gauge", "Ranges of the KV store", initial=0)
UNHEALTHY: Final = Metric(
    "ranges.unhealthy", "leader_gauge", "Ranges without a leader, or with a replica that is not healthy", initial=0
)
WITHOUT_LEADER: Final = Metric("ranges.without_leader", "leader_gauge", "Ranges whose keys are unavailable", initial=0)
FAILURE_TOLERANCE: Final = Metric("ranges.failure_tolerance", "leader_gauge", "Lowest failure tolerance of any range")
SIZE_BYTES: Final = Metric("ranges.size_bytes", "leader_gauge", "Size of the keys and values in all ranges", initial=0)
MAX_SIZE_USAGE: Final = Metric(
    "ranges.max_size_usage", "leader_gauge", "Highest fraction of its size limit that any prefix uses", initial=0
)
PROCESS_RESTARTS: Final = Metric("ranges.process.restarts", "counter", "Unexpected exits of range processes")

FEATURE: Final = Feature(
    package=__name__,
    commands=_COMMANDS,
    needs_space=lambda command: isinstance(command, schema.Load | schema.WithSessions),
    sections=schema.SECTIONS,
    methods=_METHODS,
    capabilities=(RANGES,),
    has_external_data=True,
    keys=("ranges.",),
    paths=("/v1/operator/range/",),
    cli={"range": "Moves KV prefixes into their own Raft groups"},
    client_tag=routing_schema.CLIENT_TAG,
    metrics=(RANGE_COUNT, UNHEALTHY, WITHOUT_LEADER, FAILURE_TOLERANCE, SIZE_BYTES, MAX_SIZE_USAGE, PROCESS_RESTARTS),
)
