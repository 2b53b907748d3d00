"""Profiles, and their encoding for pprof and as text."""

import gzip
import time
from collections.abc import Sequence
from typing import Final, NamedTuple

from . import pprof as m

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
    """Return the compressed message `Profile`, which refers to strings and frames by their numbers."""
    strings = {"": 0}
    frames: dict[Frame, int] = {}

    def intern(text: str) -> int:
        return strings.setdefault(text, len(strings))

    message = m.Profile(time_ns=time.time_ns() - profile.duration_ns, duration_ns=profile.duration_ns)
    message.value_types.extend(m.ValueType(name=intern(name), unit=intern(unit)) for name, unit in profile.value_types)
    for sample in profile.samples:
        location_ids = [frames.setdefault(frame, len(frames) + 1) for frame in sample.stack]
        labels = []
        if sample.thread:
            labels.append(m.Label(key=intern("thread"), text=intern(sample.thread)))
        if sample.time_ns:
            labels.append(m.Label(key=intern("time"), number=sample.time_ns, unit=intern("nanoseconds")))
        message.samples.append(m.Sample(location_ids=location_ids, values=sample.values, labels=labels))
    for frame, number in frames.items():
        line = m.Line(function_id=number, line=max(frame.line, 0))
        message.locations.append(m.Location(id=number, mapping_id=_MAPPING_ID, lines=[line]))
        message.functions.append(m.Function(id=number, name=intern(frame.function), file_name=intern(frame.file)))
    # With these flags, pprof does not look for an executable.
    mapping = m.Mapping(id=_MAPPING_ID, file_name=intern("discovery"), has_functions=True, has_files=True, has_lines=True)
    message.mappings.append(mapping)
    message.strings.extend(text.encode(errors="replace") for text in strings)
    return gzip.compress(message.SerializeToString())
