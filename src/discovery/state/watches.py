"""Watches: notifications that a part of the state has changed.

A *topic* (`model.query_results.Topic`) names a part of the state, such as one service. A *watch* covers one or more topics, and
fires once, when the first of them changes. All watches on a topic share one *signal*, which holds the flag `fired`. For example:

1. A hundred blocking queries watch the service `web`, and share its signal.
2. A command changes `web`. At the end of its block, the store fires the signal and removes it from the table of signals.
3. The queries are notified. Each reads again and creates a new watch, which gets a new signal.

The table references signals weakly, so a watch without callbacks can be dropped without `cancel`. To find the watched prefixes of
a changed key, the key is cut at each length that a watched prefix has.
"""

import weakref
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

from discovery.model.query_results import Topic

from .lookup import PrefixLengths

KEY: Final = "kv"
PREFIX: Final = "kv-prefix"

_KEYS_PER_STEP: Final = 2048


class _Signal:
    """Signal of one topic, shared by all watches on it."""

    __slots__ = ("__weakref__", "fired", "watches")

    def __init__(self) -> None:
        self.fired = False
        self.watches: dict[Watch, None] = {}

    def notify(self) -> Iterator[None]:
        """Run the callbacks of all watches."""
        watches = self.watches
        self.watches = {}
        for watch in watches:
            watch.notify()
            yield


class Watch:
    """Watch on some topics. It fires once, when the first of them changes."""

    __slots__ = ("_armed", "_callbacks", "_signals")

    def __init__(self, signals: Sequence[_Signal], armed: set[Watch]) -> None:
        self._signals = signals
        self._callbacks: list[Callable[[], object]] = []
        self._armed = armed
        """All watches with callbacks. This reference keeps them alive until they fire or are cancelled."""

    @property
    def fired(self) -> bool:
        signals = self._signals
        return signals[0].fired if len(signals) == 1 else any(signal.fired for signal in signals)

    def copy(self) -> Watch:
        """Return a watch that fires together with this one, and has its own callbacks."""
        return Watch(self._signals, self._armed)

    def on_fire(self, callback: Callable[[], object]) -> None:
        """Call `callback` once when the watch fires, or at once if it has fired. The caller need not keep the watch."""
        if self.fired:
            callback()
            return
        if not self._callbacks:
            self._armed.add(self)
            for signal in self._signals:
                signal.watches[self] = None
        self._callbacks.append(callback)

    def notify(self) -> None:
        """Run the callbacks, because one of the signals has fired."""
        callbacks = self._callbacks
        self.cancel()
        for callback in callbacks:
            callback()

    def cancel(self) -> None:
        """Drop all callbacks."""
        if self._callbacks:
            self._callbacks = []
            self._armed.discard(self)
            for signal in self._signals:
                signal.watches.pop(self, None)


class _SignalReference(weakref.ref[_Signal]):
    """Weak reference to a signal, with the name under which it is registered."""

    __slots__ = ("name",)

    name: str | Topic


class _Signals:
    """Signals of one kind of topic, by name."""

    __slots__ = ("_on_dropped", "_references")

    def __init__(self) -> None:
        self._references: dict[str | Topic, _SignalReference] = {}
        references = self._references

        def on_dropped(reference: weakref.ref[_Signal]) -> None:
            assert isinstance(reference, _SignalReference)
            if references.get(reference.name) is reference:
                del references[reference.name]
                self.on_removed(reference.name)

        self._on_dropped = on_dropped

    def on_added(self, name: str | Topic) -> None:
        """Handle the first watch on `name`."""

    def on_removed(self, name: str | Topic) -> None:
        """Handle the removal of the signal for `name`, after it has fired or after its last watch was dropped."""

    def get_or_create(self, name: str | Topic) -> _Signal:
        reference = self._references.get(name)
        signal = reference() if reference is not None else None
        if signal is not None:
            return signal
        signal = _Signal()
        reference = _SignalReference(signal, self._on_dropped)
        reference.name = name
        if name not in self._references:
            self.on_added(name)
        self._references[name] = reference
        return signal

    def fire(self, names: Sequence[str | Topic], fired: list[_Signal]) -> None:
        """Fire the signals of `names`, and add them to `fired`, so that the caller can notify their watches.

        Iterates over whichever is shorter: `names` or the watched names.
        """
        references = self._references
        if len(names) > len(references):
            if not references:
                return
            touched = set(names)
            names = [name for name in references if name in touched]
        for name in names:
            reference = references.pop(name, None)
            if reference is not None:
                self.on_removed(name)
                signal = reference()
                if signal is not None:
                    signal.fired = True
                    fired.append(signal)

    def names(self) -> list[str | Topic]:
        return list(self._references)

    def __len__(self) -> int:
        return len(self._references)


class _PrefixSignals(_Signals):
    """Signals of the watched prefixes."""

    __slots__ = ("_lengths",)

    def __init__(self) -> None:
        super().__init__()
        self._lengths = PrefixLengths()

    def on_added(self, name: str | Topic) -> None:
        self._lengths.add(str(name))

    def on_removed(self, name: str | Topic) -> None:
        self._lengths.remove(str(name))

    def prefixes_of(self, keys: Sequence[str]) -> Sequence[str | Topic]:
        """Return prefixes of `keys`. The result includes all those that are watched, and possibly some that are not."""
        if len(keys) <= _MAX_KEYS_TO_CUT + len(self):
            return list({prefix: None for key in keys for prefix in self._lengths.possible_prefixes(key)})
        sorted_keys = sorted(keys)
        return [prefix for prefix in self.names() if _any_starts_with(sorted_keys, str(prefix))]


_MAX_KEYS_TO_CUT: Final = 1000
"""Number by which the changed keys must outnumber the watched prefixes before `prefixes_of` changes its method.

It then searches the sorted keys for each prefix, which is faster than cutting each key into its prefixes.
"""


def _any_starts_with(sorted_keys: Sequence[str], prefix: str) -> bool:
    position = bisect_left(sorted_keys, prefix)
    return position < len(sorted_keys) and sorted_keys[position].startswith(prefix)


class Watches:
    """All watches on one store."""

    def __init__(self) -> None:
        self._keys = _Signals()
        self._prefixes = _PrefixSignals()
        self._topics = _Signals()
        self._armed: set[Watch] = set()
        self.restores = 0
        """Number of times the whole state was replaced. Indexes may be lower after that."""

    def watch(self, topics: Iterable[Topic]) -> Watch:
        return Watch([self._signal(topic) for topic in topics], self._armed)

    def on_restore(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` when the whole state is replaced. Return a function that cancels this."""
        # No command touches this topic.
        watch = self.watch([("restore",)])
        watch.on_fire(callback)
        return watch.cancel

    def _signal(self, topic: Topic) -> _Signal:
        kind = topic[0]
        if kind == KEY:
            return self._keys.get_or_create(topic[1])
        if kind == PREFIX:
            return self._prefixes.get_or_create(topic[1])
        return self._topics.get_or_create(topic)

    def fire(self, topics: Sequence[Topic], keys: Sequence[str]) -> Iterable[None]:
        """Fire the watches on `topics`, on the KV `keys` and on prefixes of these keys.

        The caller must iterate over the result, which runs the callbacks in steps. All these watches are marked as fired before
        the first callback runs.
        """
        if len(keys) > _KEYS_PER_STEP:
            return self._fire_in_steps(topics, keys)
        fired: list[_Signal] = []
        self._fire(topics, keys, fired)
        return _notify(fired) if fired else ()

    def _fire(self, topics: Sequence[Topic], keys: Sequence[str], fired: list[_Signal]) -> None:
        if keys:
            self._keys.fire(keys, fired)
            if len(self._prefixes):
                self._prefixes.fire(self._prefixes.prefixes_of(keys), fired)
        if topics:
            self._topics.fire(topics, fired)

    def _fire_in_steps(self, topics: Sequence[Topic], keys: Sequence[str]) -> Iterator[None]:
        fired: list[_Signal] = []
        for start in range(0, len(keys), _KEYS_PER_STEP):
            self._fire((), keys[start : start + _KEYS_PER_STEP], fired)
            yield
        self._fire(topics, (), fired)
        yield from _notify(fired)

    def fire_tree(self, prefix: str) -> Iterator[None]:
        """Fire the watches on all keys and prefixes that start with `prefix`, and on the shorter prefixes of `prefix`.

        For `a/b/`, this includes watches on the key `a/b/c` and on the prefix `a/`.
        """
        fired: list[_Signal] = []
        self._keys.fire([key for key in self._keys.names() if str(key).startswith(prefix)], fired)
        watched = map(str, self._prefixes.names())
        self._prefixes.fire([each for each in watched if each.startswith(prefix) or prefix.startswith(each)], fired)
        return _notify(fired)

    def fire_all(self) -> Iterator[None]:
        """Fire all watches, because the whole state was replaced."""
        self.restores += 1
        fired: list[_Signal] = []
        for signals in (self._keys, self._prefixes, self._topics):
            signals.fire(signals.names(), fired)
        return _notify(fired)

    @property
    def topic_count(self) -> int:
        """Number of watched topics."""
        return sum(len(signals) for signals in (self._keys, self._prefixes, self._topics))


def _notify(signals: Iterable[_Signal]) -> Iterator[None]:
    for signal in signals:
        yield from signal.notify()
