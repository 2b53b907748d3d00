"""Ranges: Raft groups of their own for parts of the KV store."""

from typing import Any, Final

from discovery.model.capabilities import Capability
from discovery.model.feature import Feature
from discovery.model.methods import Method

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
    cli={"range": "Moves prefixes of the KV store into Raft groups of their own"},
    client_tag=routing_schema.CLIENT_TAG,
)
