"""Example of a feature: notes that operators attach to nodes. Copy this directory to begin a new one (see CONTRIBUTING.md)."""

from typing import Final

from discovery.model.capabilities import Capability
from discovery.model.feature import Feature

from .schema import NOTE_GET, NOTE_SET, Note, NoteChange

FEATURE: Final = Feature(
    package=__name__,
    commands=(NoteChange,),
    methods=(NOTE_GET, NOTE_SET),
    sections={200: ("notes", Note)},
    capabilities=(Capability("notes", (NoteChange,), (NOTE_GET, NOTE_SET), ("notes",), disposable=True),),
    paths=("/v1/notes/",),
    cli={"note": "Shows or sets the note of a node"},
)
