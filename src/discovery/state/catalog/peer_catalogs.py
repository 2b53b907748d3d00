"""The catalogs of cluster peers: services that other clusters have exported to this one.

Each peer has a `Catalog` of its own, which a feature owns (`FeatureState.find_catalog`). So code that reads the local catalog
cannot see an imported instance by mistake. A catalog that is given `PeerTopics` sets `peer_name` in the rows that it stores.
"""

from typing import Final, TypeVar

from discovery.model.query_results import QueryResult, Topic
from discovery.state.containers.tables import Topics

T = TypeVar("T")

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
    """Topics of one peer's catalog. They are stored among the store's `topics`, with the prefix of `peer_topic`."""

    def __init__(self, topics: Topics, peer_name: str) -> None:
        vars(self).update(vars(topics))
        self.peer_name = peer_name

    def touch(self, *topics: Topic) -> None:
        super().touch(*(peer_topic(self.peer_name, topic) for topic in topics))

    def delete(self, topic: Topic) -> None:
        super().delete(peer_topic(self.peer_name, topic))

    def allow_reaping(self, topic: Topic) -> None:
        super().allow_reaping(peer_topic(self.peer_name, topic))

    def latest_index(self, *topics: Topic) -> int:
        return super().latest_index(*(peer_topic(self.peer_name, topic) for topic in topics))

    def read(self, value: T, *topics: Topic) -> QueryResult[T]:
        topics += (PEER_STATUS,)
        return QueryResult(self.latest_index(*topics), value, tuple(peer_topic(self.peer_name, topic) for topic in topics))
