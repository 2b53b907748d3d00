"""Members of a gossip pool, from `/v1/agent/members`."""

from typing import Any, Final, NamedTuple

from discovery.base.release import RELEASE_TAG

from .client import Client

_STATUSES: Final = {1: "alive", 2: "leaving", 3: "left", 4: "failed"}
_TYPES: Final = {"consul": "server", "node": "client"}


class Member(NamedTuple):
    """Gossip member. Unlike `MemberInfo`, it does not need msgspec, whose import would slow down `members` by a quarter."""

    name: str
    addr: str
    port: int
    tags: dict[str, str]
    status: str = "none"

    @property
    def type(self) -> str:
        return _TYPES.get(self.tags.get("role", ""), "unknown")

    @property
    def build(self) -> str:
        """Release for display, such as `discovery-0.4.0`, or `1.16.4` for Consul."""
        return f"discovery-{self.tags[RELEASE_TAG]}" if RELEASE_TAG in self.tags else self.tags.get("build", "").partition(":")[0]


def parse_member(item: dict[str, Any]) -> Member:
    return Member(item["Name"], item["Addr"], item["Port"], item["Tags"] or {}, _STATUSES.get(item["Status"], "none"))


def read_members(client: Client, *, wan: bool = False, empty_on: tuple[int, ...] = ()) -> list[Member]:
    """Return the members that the token may read, or none if the HTTP status is in `empty_on`. Raises `RequestError`."""
    response = client.get("/v1/agent/members", {"wan": "1" if wan else ""}, accept=(200, *empty_on))
    return [parse_member(item) for item in response.json() or ()] if response.status == 200 else []
