"""Serf's members, with the indexes that keep an agent's periodic work independent of the size of its pool."""

from collections import Counter

import msgspec

from discovery.base.identifiers import fold

from .events import Member, MemberStatus
from .members import Address, Node
from .serf_messages import decode_tags


class MemberState(msgspec.Struct, eq=False):
    """Member of the pool. Only `MemberTable` may change what `export` returns.

    `status_ltime` is the Lamport time of the latest intent about it. `left_at` is the time at which it failed or left.
    """

    name: str
    address: Address
    tags: dict[str, str]
    vsn: bytes
    status: MemberStatus
    status_ltime: int = 0
    left_at: float = 0.0
    meta: bytes = b""
    """Encoded form of `tags`."""
    exported: Member | None = None

    def export(self) -> Member:
        if self.exported is None:
            self.exported = create_member(self.name, self.address, self.tags, self.status, self.vsn)
        return self.exported


def create_member(name: str, address: Address, tags: dict[str, str], status: MemberStatus, vsn: bytes) -> Member:
    return Member(
        name=name,
        address=address[0],
        port=address[1],
        tags=tags,
        status=status,
        protocol_min=vsn[0],
        protocol_max=vsn[1],
        protocol_cur=vsn[2],
        delegate_min=vsn[3],
        delegate_max=vsn[4],
        delegate_cur=vsn[5],
    )


class MemberTable(dict[str, MemberState]):
    """Members by name. Change it only through `add`, `set_status`, `set_node` and `remove`."""

    def __init__(self) -> None:
        super().__init__()
        self.counts: Counter[MemberStatus] = Counter()
        self._by_role: dict[str, dict[str, MemberState]] = {}
        self._spellings: dict[str, list[MemberState]] = {}
        """Members by their case-folded name."""

    def list_all(self, role: str | None = None) -> list[Member]:
        """Return all members, or those with this value of the tag `role`."""
        members = self if role is None else self._by_role.get(role, {})
        return [member.exported or member.export() for member in members.values()]

    def find_spellings(self, name: str) -> list[Member]:
        return [member.export() for member in self._spellings.get(fold(name), ())]

    def add(self, node: Node) -> MemberState:
        """Add a live member, which has no tags until `set_node`."""
        member = self[node.name] = MemberState(node.name, node.address, {}, node.vsn, MemberStatus.ALIVE)
        self.counts[member.status] += 1
        self._spellings.setdefault(fold(node.name), []).append(member)
        return member

    def set_status(self, member: MemberState, status: MemberStatus) -> None:
        self.counts[member.status] -= 1
        self.counts[status] += 1
        member.status = status
        member.exported = None

    def set_node(self, member: MemberState, node: Node) -> None:
        """Take the address, tags and versions of SWIM's node. Raises `MalformedMessage`."""
        tags = decode_tags(node.meta)
        if tags.get("role") != member.tags.get("role"):
            self._forget_role(member)
        if "role" in tags:
            self._by_role.setdefault(tags["role"], {})[member.name] = member
        member.tags = tags
        member.meta = node.meta
        member.address = node.address
        member.vsn = node.vsn
        member.exported = None

    def remove(self, member: MemberState) -> None:
        del self[member.name]
        self.counts[member.status] -= 1
        self._forget_role(member)
        self._spellings[fold(member.name)].remove(member)
        if not self._spellings[fold(member.name)]:
            del self._spellings[fold(member.name)]

    def _forget_role(self, member: MemberState) -> None:
        if (role := member.tags.get("role")) is not None:
            del self._by_role[role][member.name]
            if not self._by_role[role]:
                del self._by_role[role]
