"""Members of a gossip pool, and the events about them."""

from enum import IntEnum

import msgspec

from .members import Address


class MemberStatus(IntEnum):
    """Status of a member, with Serf's numbers."""

    NONE = 0
    ALIVE = 1
    LEAVING = 2
    LEFT = 3
    FAILED = 4

    def __str__(self) -> str:
        return self.name.lower()


class Member(msgspec.Struct, frozen=True, kw_only=True):
    """Member of a gossip pool.

    The `protocol_` fields are versions of memberlist's protocol, the `delegate_` fields versions of Serf's.
    """

    name: str
    address: str
    port: int
    tags: dict[str, str]
    status: MemberStatus
    protocol_min: int
    protocol_max: int
    protocol_cur: int
    delegate_min: int
    delegate_max: int
    delegate_cur: int


class MemberJoined(msgspec.Struct, frozen=True):
    """A new member joined, or a failed or left member returned."""

    member: Member


class MemberLeft(msgspec.Struct, frozen=True):
    """A member left gracefully, or an operator forced a failed member into the left state."""

    member: Member


class MemberFailed(msgspec.Struct, frozen=True):
    member: Member


class MemberUpdated(msgspec.Struct, frozen=True):
    """The tags or the address of a member changed."""

    member: Member


class MemberMoved(msgspec.Struct, frozen=True):
    """A member has a new address. `previous` is its old address. A `MemberJoined` or `MemberUpdated` event follows."""

    member: Member
    previous: Address


class MemberReaped(msgspec.Struct, frozen=True):
    """A failed or left member was removed, after its timeout or by an operator."""

    member: Member


class UserEvent(msgspec.Struct, frozen=True):
    """User event. `coalesce` allows the receiver to keep only the newest event of this name."""

    name: str
    payload: bytes
    ltime: int
    coalesce: bool


class NameConflict(msgspec.Struct, frozen=True):
    """Another node, at the address `other`, uses the name of this member."""

    member: Member
    other: Address


class ClaimRefuted(msgspec.Struct, frozen=True):
    """This node has refuted a wrong report that it has failed, has left or has different tags.

    Some members may have believed the report. `outdated` is true if the report was about an earlier state of this node, such as
    its state before a restart.
    """

    outdated: bool


class KeyringChanged(msgspec.Struct, frozen=True):
    """The gossip keyring changed. `keys` contains all current keys, primary first."""

    keys: list[bytes]

    def __repr__(self) -> str:
        """Return a text without the keys, because unhandled events are logged."""
        return f"KeyringChanged({len(self.keys)} keys)"


Event = (
    MemberJoined
    | MemberLeft
    | MemberFailed
    | MemberUpdated
    | MemberMoved
    | MemberReaped
    | UserEvent
    | NameConflict
    | ClaimRefuted
    | KeyringChanged
)
