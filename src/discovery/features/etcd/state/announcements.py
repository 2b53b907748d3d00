"""Members that a client has added with `MemberAdd`. They have no effect on Raft, because servers join by gossip."""

from typing import Final

from . import errors
from .errors import EtcdError
from .operations import Announcement

_MAX_UNSTARTED: Final = 16


def apply_announcement(existing: dict[int, Announcement], new: Announcement) -> dict[int, Announcement]:
    """Return the announcements after a change, by member id. Raises `EtcdError`."""
    others = [each for each in existing.values() if each.member_id != new.member_id]
    same_address = [each for each in others if not set(each.addresses).isdisjoint(new.addresses)]
    if any(not each.joined_as for each in same_address):
        raise EtcdError(errors.PEER_URLS_EXIST)
    kept = [each for each in (*others, new) if each.peer_urls and each not in same_address]
    if sum(not each.joined_as for each in kept) > _MAX_UNSTARTED:
        raise EtcdError(errors.NOT_ENOUGH_MEMBERS)
    return {each.member_id: each for each in kept}
