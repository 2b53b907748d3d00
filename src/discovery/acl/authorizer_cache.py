"""Cache of authorizers. Tokens with the same rules share one, so the rules are compiled once per change of a policy."""

import sys
from collections.abc import Iterable
from hashlib import blake2b
from typing import Final
from weakref import WeakValueDictionary

from discovery.base.bounded_map import BoundedMap

from .authorizer import Authorizer
from .rules import Rule, parse

_CAPACITY: Final = 8192
"""Maximum number of cached authorizers, and of cached parsed policies.

Eviction does not affect tokens that are in use, because the token resolvers hold their authorizers.
"""
_MAX_TEXT_BYTES: Final = 8 << 20
"""Maximum memory of the texts in each of the two caches. The compiled rules need several times as much."""
_parsed: Final[BoundedMap[str, tuple[Rule, ...]]] = BoundedMap(_CAPACITY, _MAX_TEXT_BYTES)


class AuthorizerCache:
    """Cache of authorizers by the text of their policies. The least recently used ones are removed."""

    def __init__(self, *, allow_by_default: bool, capacity: int = _CAPACITY) -> None:
        self._allow_by_default = allow_by_default
        self._recent: BoundedMap[str, Authorizer] = BoundedMap(capacity, _MAX_TEXT_BYTES)
        self._in_use: WeakValueDictionary[tuple[str, ...], Authorizer] = WeakValueDictionary()

    def get(self, policies: Iterable[str]) -> Authorizer:
        """Return the authorizer for the text of all policies that apply to a token.

        Raises `InvalidRules` if a text cannot be read. The request must then be rejected, because the text may deny something.
        """
        texts = tuple(sorted(set(policies)))
        if (authorizer := self._in_use.get(texts)) is None:
            authorizer = self._in_use[texts] = self._create(texts)
        self._recent.put(authorizer.key, authorizer, sum(map(sys.getsizeof, texts)))
        return authorizer

    def _create(self, policies: tuple[str, ...]) -> Authorizer:
        digest = blake2b(b"allow" if self._allow_by_default else b"deny", digest_size=16)
        for text in policies:
            digest.update(b"\0%d\0" % len(text))
            digest.update(text.encode())
        rules = (rule for text in policies for rule in parse_stored(text))
        return Authorizer(rules, allow_by_default=self._allow_by_default, key=digest.hexdigest())


def parse_stored(text: str) -> tuple[Rule, ...]:
    """Return the rules of a stored policy. Raises `InvalidRules`.

    Unknown resources and fields are ignored, because the policy may come from Consul, which accepts them.
    """
    if (rules := _parsed.get(text)) is None:
        rules = parse(text, strict=False).rules
    _parsed.put(text, rules, sys.getsizeof(text))
    return rules
