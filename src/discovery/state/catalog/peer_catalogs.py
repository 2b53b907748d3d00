"""The catalogs of cluster peers: services that other clusters have exported to this one.

Each peer has a `Catalog` of its own, which a feature owns (`FeatureState.find_catalog`). So code that reads the local catalog
cannot see an imported instance by mistake. A catalog that is given `PeerTopics` sets `peer_name` in the rows that it stores.

A peer can send ever new names, so its topics leave no tombstones. A deletion instead raises the index of `PEER_STATUS`, which all
reads of the peer include. The index of a read can therefore rise although its watch does not fire.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from discovery.model.query_results import QueryResult, Topic
from discovery.model.snapshot_rows import TopicRow
from discovery.state.containers.tables import Table, Topics

PEER_STATUS: Final = ("status",)
"""Topic of every read of a peer's catalog. Touch it when the peer falls silent or returns, and when its catalog is dropped."""
TRUST_BUNDLES: Final = ("peer-trust-bundles",)
"""Topic of the trust domains and roots of all peers."""
IMPORTED_NAMES: Final = ("peer-service-names",)
"""Topic of the lists of the services that peers export to us."""


def peer_topic(peer_name: str, topic: Topic) -> Topic:
    """Return the form that a topic of the local catalog has in the catalog of a peer."""
    return ("peer", peer_name, *topic)


class PeerTopics(Topics):
    """Topics of one peer's catalog. Watches and snapshots have them in the form of `peer_topic`."""

    def __init__(self, topics: Topics, peer_name: str) -> None:
        vars(self).update(vars(topics))
        self.peer_name = peer_name
        self._status = peer_topic(peer_name, PEER_STATUS)

    def touch_status(self) -> None:
        super().touch(self._status)

    def touch(self, *topics: Topic) -> None:
        changes = self._changes
        if (own := self.peers.rows.get(self.peer_name)) is None:
            self.peers.put(self.peer_name, own := Table(changes))
        for topic in topics:
            if own.rows.get(topic) != changes.index:
                own.put(topic, changes.index)
                changes.topics.append(peer_topic(self.peer_name, topic))

    def delete(self, topic: Topic) -> None:
        self.allow_reaping(topic)
        self._changes.topics.append(peer_topic(self.peer_name, topic))

    def allow_reaping(self, topic: Topic) -> None:
        if own := self.peers.rows.get(self.peer_name):
            own.remove(topic)
        count = len(self._changes.topics)
        self.touch_status()
        # The other watches of the peer need not fire.
        del self._changes.topics[count:]

    def drop(self) -> None:
        """Delete all topics at once, and fire all watches."""
        if own := self.peers.rows.get(self.peer_name):
            self.peers.remove(self.peer_name)
            self._changes.garbage.append(own.release())
        self.touch_status()

    def get_index(self, topic: Topic) -> int:
        """Return the state index of the last change to `topic` itself, or 0 if it does not exist."""
        own = self.peers.rows.get(self.peer_name)
        return own.rows.get(topic, 0) if own else 0

    def latest_index(self, *topics: Topic) -> int:
        return max([super().latest_index(self._status), *map(self.get_index, topics)])

    def load(self, topic: Topic, index: int, *, is_tombstone: bool) -> None:
        """Add a topic of a snapshot. Release 0.5.0 has written a tombstone for each deleted one."""
        if topic == PEER_STATUS and is_tombstone and self._status not in self.indexes:
            self.tombstones[self._status] = index
        elif topic == PEER_STATUS or is_tombstone:
            self.indexes[self._status] = max(index, self.indexes.get(self._status, 0))
        else:
            if self.peer_name not in self.peers.rows:
                self.peers.load({self.peer_name: Table(self._changes)})
            self.peers.rows[self.peer_name].load({topic: index})

    def read[T](self, value: T, *topics: Topic) -> QueryResult[T]:
        topics += (PEER_STATUS,)
        return QueryResult(self.latest_index(*topics), value, tuple(peer_topic(self.peer_name, topic) for topic in topics))


def load_peer_topics(topics: Topics, rows: Iterable[TopicRow], *, is_tombstone: bool) -> Iterator[TopicRow]:
    """Load those rows of a snapshot that belong to cluster peers, and yield the others."""
    for row in rows:
        match row.topic:
            case ("peer", name, *topic):
                PeerTopics(topics, name).load(tuple(topic), row.index, is_tombstone=is_tombstone)
            case _:
                yield row
