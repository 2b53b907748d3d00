"""Records, log command and RPC methods of notes."""

from typing import Final

from discovery.model.commands import Command
from discovery.model.records import Record
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import Empty, NodeSpecificRequest, QueryMeta, Request


class Note(Record, frozen=True, kw_only=True):
    node: str
    text: str
    modify_index: int


class NoteRequest(Request, frozen=True, kw_only=True):
    node: str = ""
    text: str = ""


class IndexedNote(QueryMeta, frozen=True, kw_only=True):
    note: Note | None = None


class NoteChange(Command[Empty], tag=200, frozen=True):
    node: str
    text: str


NOTE_GET: Final = Method("Note.Get", NodeSpecificRequest, IndexedNote)
NOTE_SET: Final = Method("Note.Set", NoteRequest, Empty, write=True)
