"""Suggestions for unknown configuration keys."""

from collections.abc import Iterable
from typing import Final

_TYPO_SIMILARITY, _WEAK_SIMILARITY = 0.8, 0.6
"""Similarity of two words, as `difflib` measures it."""
_MIN_PREFIX_LENGTH: Final = 3


def suggest_key(name: str, known: Iterable[str], all_paths: Iterable[str] = ()) -> str:
    """Return the known key that is most similar to `name`, or an empty string.

    `known` are the keys of the same section. A path in `all_paths` is suggested if it is the only one that ends with `name`.
    """
    normalized = _normalize(name)
    candidates = {_normalize(key): key for key in known}
    if exact := candidates.get(normalized):
        return exact
    elsewhere = [path for path in all_paths if path.rpartition(".")[2] == name]
    if len(elsewhere) == 1:
        return elsewhere[0]
    import difflib

    is_prefix = len(normalized) >= _MIN_PREFIX_LENGTH
    longer = sorted((key for key in candidates if is_prefix and key.startswith(normalized)), key=len)
    matches = (
        difflib.get_close_matches(normalized, candidates, n=1, cutoff=_TYPO_SIMILARITY)
        or longer
        or difflib.get_close_matches(normalized, candidates, n=1, cutoff=_WEAK_SIMILARITY)
    )
    return candidates[matches[0]] if matches else ""


def _normalize(name: str) -> str:
    return name.replace("_", "").replace("-", "").lower()
