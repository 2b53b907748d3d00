"""Replicated results of `member add`, `update`, `promote` and `remove`. `roster.py` combines them with the Raft configuration."""

from collections.abc import Mapping
from typing import Final

from msgspec.structs import asdict, replace

from . import errors
from . import operations as o
from .errors import EtcdError

_MAX_UNSTARTED: Final = 16


def change_announcements(existing: Mapping[int, o.Announcement], change: o.MemberChange) -> dict[int, o.Announcement]:
    """Return the announcements after a change, by member id. Raises `EtcdError`.

    Removed members keep their entries, so that their servers cannot join again.
    """
    others = {member_id: each for member_id, each in existing.items() if not each.is_removed}
    match change:
        case o.AddMember():
            changed = change.member
            if changed.member_id in existing:
                raise EtcdError(errors.MEMBER_EXISTS)
            _require_free_addresses(changed, others)
            _check_limits(change, others)
        case o.UpdateMember():
            changed = _update(existing.get(change.member_id), change)
            others.pop(change.member_id, None)
            _require_free_addresses(changed, others)
        case o.RemoveMember():
            old = existing.get(change.member_id) or o.Announcement(change.member_id)
            addresses = (change.address,) if change.address else old.addresses
            changed = replace(old, addresses=addresses, joined_as=change.joined_as or old.joined_as, is_removed=True)
    return {**existing, changed.member_id: changed}


def _update(old: o.Announcement | None, change: o.UpdateMember) -> o.Announcement:
    if old is None and change.joined_as:
        old = o.Announcement(change.member_id)
    if old is None or old.is_removed:
        raise EtcdError(errors.MEMBER_NOT_FOUND)
    return replace(old, **{name: value for name, value in asdict(change).items() if value is not None})


def _require_free_addresses(member: o.Announcement, others: Mapping[int, o.Announcement]) -> None:
    if any(address in other.addresses for other in others.values() for address in member.addresses):
        raise EtcdError(errors.PEER_URLS_EXIST)


def _check_limits(change: o.AddMember, others: Mapping[int, o.Announcement]) -> None:
    learners = sum(each.is_learner for each in others.values())
    if change.member.is_learner and change.max_learners is not None and learners >= change.max_learners:
        raise EtcdError(errors.TOO_MANY_LEARNERS)
    if sum(not each.joined_as for each in others.values()) >= _MAX_UNSTARTED:
        raise EtcdError(errors.NOT_ENOUGH_MEMBERS)
