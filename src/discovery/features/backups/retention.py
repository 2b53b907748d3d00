"""Choice of the backups to delete.

Servers that come back empty form a new cluster, whose backups would replace those that the operator needs. So a server records
which cluster each of its backups is from. The rule: the newest `retain` backups remain, and so do the last ones of each earlier
cluster. If there are too many earlier clusters, the shortest-lived ones lose that protection, so that a server which comes back
empty again and again cannot displace the original cluster.
"""

from collections.abc import Collection
from typing import Final

import msgspec

LAST_BACKUPS: Final = 3
MAX_EARLIER_CLUSTERS: Final = 5
UNNAMED: Final = ""
"""Name of the cluster in the server's Raft log, until its ID is known."""


class Cluster(msgspec.Struct):
    """Cluster that has backups. `first` and `last` are the Unix times of its first and last one, even if those are deleted."""

    first: float
    last: float
    files: list[str] = []
    """Names of its backups, the oldest first."""


type Clusters = dict[str, Cluster]


def record(clusters: Clusters, name: str, file: str, saved_at: float) -> None:
    """Add a backup to the cluster `name`."""
    cluster = clusters.setdefault(name, Cluster(saved_at, saved_at))
    cluster.first = min(cluster.first, saved_at)
    cluster.last = max(cluster.last, saved_at)
    cluster.files.append(file)


def rename_unnamed(clusters: Clusters, name: str) -> None:
    if unnamed := clusters.pop(UNNAMED, None):
        known = clusters.get(name, Cluster(unnamed.first, unnamed.last))
        clusters[name] = Cluster(min(known.first, unnamed.first), max(known.last, unnamed.last), known.files + unnamed.files)


def list_earlier(clusters: Clusters, current: str) -> list[Cluster]:
    """Return the earlier clusters whose last backups are kept, the longest-lived first."""
    earlier = [cluster for name, cluster in clusters.items() if name not in (current, UNNAMED) and cluster.files]
    return sorted(earlier, key=lambda each: (each.first - each.last, -each.last))[:MAX_EARLIER_CLUSTERS]


def select_expired(clusters: Clusters, current: str, files: Collection[str], newest: str, retain: int) -> list[str]:
    """Return the `files` to delete, or none if `retain` is 0. `newest` remains even if the clock was set back."""
    if not retain:
        return []
    protected = {file for cluster in list_earlier(clusters, current) for file in cluster.files[-LAST_BACKUPS:]}
    others = sorted((file for file in files if file != newest), reverse=True)
    return [file for file in others[retain - 1 :] if file not in protected]
