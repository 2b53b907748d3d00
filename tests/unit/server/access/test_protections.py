"""Combination of the protections of several features."""

from dataclasses import dataclass
from unittest import mock

import pytest

from discovery.acl.identity import PermissionDenied
from discovery.base.identifiers import ServerId
from discovery.model.server_members import ServerMember
from discovery.server.access.port import PENDING_ID, Protections, Restriction

RESTRICTION = Restriction(frozenset(), "login required")


@dataclass
class FakeProtection:
    denies: bool

    def find_restriction(self) -> Restriction | None:
        return RESTRICTION if self.denies else None

    def check_snapshot(self, token: str) -> None:
        if self.denies:
            raise PermissionDenied("Permission denied")

    async def admit_snapshot(self, token: str, datacenter: str, *, via_socket_file: bool) -> str:
        self.check_snapshot(token)
        return f"{token}+"

    def may_join(self, server: ServerMember) -> bool:
        return not self.denies

    def is_removed(self, server_id: ServerId) -> bool:
        return self.denies


def combine(denials: list[bool], cluster_id: str = "secret") -> Protections:
    protections = Protections(lambda: cluster_id)
    for denies in denials:
        protections.add(FakeProtection(denies))
    return protections


@pytest.mark.parametrize("denials", [[True, False], [False, True]])
async def test_one_protection_is_enough_to_deny(denials: list[bool]) -> None:
    protections = combine(denials)
    assert protections.find_restriction() is RESTRICTION
    assert not protections.may_join(mock.Mock(ServerMember))
    assert protections.is_removed(ServerId("a"))
    with pytest.raises(PermissionDenied):
        protections.check_snapshot("token")
    with pytest.raises(PermissionDenied):
        await protections.admit_snapshot("token", "dc1", via_socket_file=False)


@pytest.mark.parametrize("count", [0, 2])
async def test_request_passes_if_no_protection_denies(count: int) -> None:
    protections = combine([False] * count)
    assert protections.find_restriction() is None
    assert protections.may_join(mock.Mock(ServerMember))
    assert not protections.is_removed(ServerId("a"))
    assert await protections.admit_snapshot("token", "dc1", via_socket_file=False) == "token" + "+" * count


def test_cluster_id_is_presented_only_with_a_protection() -> None:
    assert combine([]).get_presented_id() == ""
    assert combine([False]).get_presented_id() == "secret"
    assert combine([False], cluster_id="").get_presented_id() == PENDING_ID
