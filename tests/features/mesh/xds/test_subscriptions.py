"""Order and content of the responses on a delta stream."""

from discovery.features.mesh.xds.messages import (
    CLUSTERS,
    ENDPOINTS,
    LISTENERS,
    ROUTES,
    SECRETS,
    TYPES,
    Request,
    Resource,
    Response,
    encode_closed_routes,
)
from discovery.features.mesh.xds.subscriptions import Subscriptions


class Proxy:
    """Client that has subscribed to everything."""

    def __init__(self, **initial_clusters: str) -> None:
        self.subscriptions = Subscriptions()
        self.snapshot: dict[str, dict[str, Resource]] = {kind: {} for kind in TYPES}
        self.responses: list[Response] = []
        for kind in TYPES:
            self.subscriptions.apply(
                Request(kind, subscribe=("*",), initial_versions=initial_clusters if kind == CLUSTERS else {})
            )

    def receive(self, error: str | None = None, *, is_complete: bool = True) -> list[str]:
        """Accept or reject the last responses. Return the names in the next ones, with a minus sign if they are removed."""
        for response in self.responses:
            self.subscriptions.apply(Request(response.type, nonce=response.nonce, error=error))
        self.responses = list(self.subscriptions.take_responses(self.snapshot, is_complete=is_complete))
        return [name for response in self.responses for name in (*response.resources, *(f"-{name}" for name in response.removed))]


def test_only_the_public_listener_precedes_the_acceptance_of_clusters() -> None:
    proxy = Proxy(old="1")
    proxy.snapshot |= {
        CLUSTERS: {"new": Resource("1", b"")},
        LISTENERS: dict.fromkeys(("db:1", "public_listener:2"), Resource("1", b"")),
    }
    assert [proxy.receive() for _ in range(4)] == [["new", "public_listener:2"], ["db:1"], ["-old"], []]


def test_changed_cluster_receives_its_endpoints_again() -> None:
    proxy = Proxy()
    proxy.snapshot[ENDPOINTS] = {"endpoints": Resource("1", b"")}
    for version in "12":
        proxy.snapshot[CLUSTERS] = {"cluster": Resource(version, b"", ("endpoints",))}
        assert proxy.receive() == ["cluster", "endpoints"]


def test_rejected_resource_is_removed_and_sent_again_only_after_a_change() -> None:
    proxy = Proxy()
    for version in "12":
        proxy.snapshot[CLUSTERS] = {"db": Resource(version, b"")}
        assert (proxy.receive(), proxy.receive("invalid"), proxy.receive()) == (["db"], ["-db"], [])


def test_rejected_response_closes_only_its_invalid_listener_and_repeats_its_removals() -> None:
    proxy = Proxy()
    proxy.snapshot[LISTENERS] = {"old": Resource("1", b"")}
    assert proxy.receive() + proxy.receive() == ["old"]
    proxy.snapshot[LISTENERS] = dict.fromkeys(("good", "bad"), Resource("1", b""))
    responses = [proxy.receive(error) for error in (None, "invalid", None, "invalid", None)]
    assert responses == [["good", "bad", "-old"], ["good", "-old"], ["bad"], ["-bad"], []]


def test_rejected_roots_close_listeners_and_routes_although_an_upstream_is_unknown() -> None:
    proxy = Proxy()
    proxy.snapshot |= {LISTENERS: {"public_listener:1": Resource("1", b"", ("table",))}, ROUTES: {"table": Resource("1", b"")}}
    assert proxy.receive() + proxy.receive() == ["public_listener:1", "table"]
    proxy.snapshot[SECRETS] = {"roots": Resource("1", b"")}
    assert (proxy.receive(), proxy.receive("invalid", is_complete=False)) == (["roots"], ["-public_listener:1", "table"])
    assert proxy.responses[-1].resources["table"] == encode_closed_routes("table")
    proxy.snapshot[SECRETS] = {"roots": Resource("2", b"")}
    assert proxy.receive() + proxy.receive() == ["roots", "public_listener:1", "table"]


def test_incomplete_snapshot_preserves_the_resources_of_a_previous_stream() -> None:
    proxy = Proxy(same="1", unknown="1")
    proxy.snapshot[CLUSTERS] = {"same": Resource("1", b"")}
    assert proxy.receive(is_complete=False) == proxy.receive(is_complete=False) == []
    assert proxy.receive() == ["-unknown"]
