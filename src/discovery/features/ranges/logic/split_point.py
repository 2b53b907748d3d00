"""Choice of the key at which to split an oversized range."""

from collections.abc import Iterable

from discovery.features.ranges.schema import RangedPrefix
from discovery.features.ranges.schema.spans import is_too_long, key_group
from discovery.model.records import DirEntry
from discovery.state.containers.tables import Steps
from discovery.state.kv import entry_size


def find_split_key(chunks: Iterable[Iterable[DirEntry]], size: int, prefix: RangedPrefix) -> Steps[str]:
    """Return the key group boundary that is closest to the middle of the rows, whose total size is `size` bytes.

    Return an empty string if all rows are in one key group, or if the other key groups' names are too long for a boundary.
    """
    below = 0
    previous = ""
    best = ""
    best_distance = size
    for chunk in chunks:
        for entry in chunk:
            group = key_group(prefix.prefix, prefix.depth, entry.key)
            if previous and group != previous and not is_too_long(group):
                distance = abs(2 * below - size)
                if distance >= best_distance:
                    return best
                best = group
                best_distance = distance
            previous = group
            below += entry_size(entry)
        yield
    return best
