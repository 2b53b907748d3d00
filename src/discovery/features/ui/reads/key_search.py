"""Search for keys: by a text in their names and values, or for those that are locked."""

from collections.abc import Callable
from typing import Final

from discovery.features.ui.schema import MAX_RESULTS, HeldLock, HeldLocks, KeyMatch, KeyMatches, KeySearchRequest
from discovery.model.records import DirEntry
from discovery.state.store import StateStore
from discovery.state.tables import Steps

_CONTEXT_CHARACTERS: Final = 40
"""Length of an excerpt before and after the match."""


def list_locks(store: StateStore, may_read: Callable[[str], bool]) -> Steps[HeldLocks]:
    index, locks = store.index, []
    for key, session in store.kv.iterate_locks():
        if may_read(key):
            locks.append(HeldLock(key, session))
        yield
    return HeldLocks(index=index, locks=locks)


def search_keys(store: StateStore, request: KeySearchRequest, may_read: Callable[[str], bool]) -> Steps[KeyMatches]:
    """Return the first matches in the order of the keys. Hidden values are not searched, so the time reveals nothing."""
    index, text, limit = store.index, _to_lower(request.text), min(request.limit, MAX_RESULTS)
    matches: list[KeyMatch] = []
    for entry in store.kv.ordered.view(request.prefix).rows():
        if may_read(entry.key) and (match := _find_match(entry, text)) is not None:
            if len(matches) >= limit:
                return KeyMatches(index=index, matches=matches, truncated=True)
            matches.append(match)
        yield
    return KeyMatches(index=index, matches=matches)


def _find_match(entry: DirEntry, text: str) -> KeyMatch | None:
    data = entry.value or b""
    value = data.decode(errors="replace")
    in_name, start = text in _to_lower(entry.key), _to_lower(value).find(text)
    if not in_name and start < 0:
        return None
    excerpt = value[max(0, start - _CONTEXT_CHARACTERS) : start + len(text) + _CONTEXT_CHARACTERS] if start >= 0 else ""
    return KeyMatch(key=entry.key, size=len(data), in_name=in_name, excerpt=excerpt)


def _to_lower(text: str) -> str:
    """Return the text in lower case, with the same length. Only this one letter would become two characters."""
    return text.replace("\N{LATIN CAPITAL LETTER I WITH DOT ABOVE}", "i").lower()
