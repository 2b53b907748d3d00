"""Profiles, and their encoding for pprof and as text.

Sources: `profile.proto` of pprof, which defines the field numbers; Protocol Buffers, "Encoding".
"""

import gzip
import time
from collections.abc import Sequence
from typing import Final, NamedTuple

from discovery.syntax.varint import encode_varint
from discovery.wire.protobuf import encode_message

_MAPPING_ID: Final = 1


class Frame(NamedTuple):
    function: str
    file: str
    line: int


Stack = tuple[Frame, ...]
"""Frames, the innermost first."""


class StackSample(NamedTuple):
    stack: Stack
    values: tuple[int, ...]
    thread: str = ""
    time_ns: int = 0
    """Time since the start of a trace. 0 in other profiles."""


class Profile(NamedTuple):
    value_types: Sequence[tuple[str, str]]
    """Name and unit of each value of a sample. pprof shows the last one by default."""
    samples: Sequence[StackSample]
    duration_ns: int = 0


def encode_text(profile: Profile) -> bytes:
    """Return a paragraph for each sample: in a trace by time, otherwise the largest first."""
    lines = []
    for sample in sorted(profile.samples, key=lambda sample: (sample.time_ns, -sample.values[-1])):
        facts = [f"{name}/{unit}={value}" for (name, unit), value in zip(profile.value_types, sample.values, strict=True)]
        if sample.thread:
            facts.append(f"thread={sample.thread}")
        if sample.time_ns:
            facts.append(f"time={sample.time_ns / 1e9:.3f}s")
        lines += [" ".join(facts), *(f"\t{frame.function}\t{frame.file}:{frame.line}" for frame in sample.stack), ""]
    return "\n".join(lines).encode(errors="replace")


def encode_pprof(profile: Profile) -> bytes:
    """Return the compressed message `Profile`."""
    return gzip.compress(_PprofEncoder().encode(profile))


class _PprofEncoder:
    """Encoder of one profile. Messages refer to strings and frames by their numbers."""

    def __init__(self) -> None:
        self._strings = {"": 0}
        self._frames: dict[Frame, int] = {}

    def encode(self, profile: Profile) -> bytes:
        value_types = [
            encode_message({1: self._add_string(name), 2: self._add_string(unit)}) for name, unit in profile.value_types
        ]
        samples = [self._encode_sample(sample) for sample in profile.samples]
        locations = []
        functions = []
        for frame, number in self._frames.items():
            line = encode_message({1: number, 2: max(frame.line, 0)})
            locations.append(encode_message({1: number, 2: _MAPPING_ID, 4: [line]}))
            functions.append(encode_message({1: number, 2: self._add_string(frame.function), 4: self._add_string(frame.file)}))
        # The flags state that functions, files and lines are present, so that pprof does not look for an executable.
        mapping = encode_message({1: _MAPPING_ID, 5: self._add_string("discovery"), 7: True, 8: True, 9: True})
        strings = [text.encode(errors="replace") for text in self._strings]
        times = encode_message({9: time.time_ns() - profile.duration_ns, 10: profile.duration_ns})
        return encode_message({1: value_types, 2: samples, 3: [mapping], 4: locations, 5: functions, 6: strings}) + times

    def _encode_sample(self, sample: StackSample) -> bytes:
        locations = b"".join(encode_varint(self._frames.setdefault(frame, len(self._frames) + 1)) for frame in sample.stack)
        values = b"".join(map(encode_varint, sample.values))
        labels = []
        if sample.thread:
            labels.append(encode_message({1: self._add_string("thread"), 2: self._add_string(sample.thread)}))
        if sample.time_ns:
            labels.append(encode_message({1: self._add_string("time"), 3: sample.time_ns, 4: self._add_string("nanoseconds")}))
        return encode_message({1: [locations], 2: [values], 3: labels})

    def _add_string(self, text: str) -> int:
        return self._strings.setdefault(text, len(self._strings))
