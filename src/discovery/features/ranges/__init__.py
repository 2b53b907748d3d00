"""Ranges: Raft groups of their own for parts of the KV store."""

from typing import Any, Final

from discovery.model.capabilities import Capability
from discovery.model.feature import Feature
from discovery.model.methods import Method

from . import control, leader_schema, routing_schema, schema

_METHODS: Final[tuple[Method[Any, Any], ...]] = (
    *control.METHODS,
    *leader_schema.METHODS,
    *routing_schema.METHODS,
)

RANGES: Final = Capability(
    "ranges", commands=schema.COMMANDS, methods=_METHODS, sections=tuple(name for name, _ in schema.SECTIONS.values())
)

FEATURE: Final = Feature(
    package=__name__,
    commands=schema.COMMANDS,
    needs_space=lambda command: isinstance(command, schema.Load | schema.WithSessions),
    sections=schema.SECTIONS,
    methods=_METHODS,
    capabilities=(RANGES,),
    client_tag=routing_schema.CLIENT_TAG,
)
