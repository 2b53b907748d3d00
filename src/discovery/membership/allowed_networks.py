"""Networks from which gossip is accepted (`serf_lan_allowed_cidrs`, `serf_wan_allowed_cidrs`)."""

import ipaddress
import logging
from collections.abc import Sequence
from functools import lru_cache
from typing import Final

from discovery.gossip.events import Member
from discovery.gossip.serf import RefusedMerge
from discovery.telemetry.rate_limited_log import RateLimitedLog

_log = RateLimitedLog(logging.getLogger(__name__))

_CACHE_SIZE: Final = 4096
"""Maximum number of IP addresses for which the decision is cached, so that most packets need no search of the networks."""


class AllowedNetworks:
    """Decides whether members at an IP address are accepted. `cidrs` are networks such as `10.0.0.0/8`."""

    def __init__(self, cidrs: Sequence[str]) -> None:
        self._networks = [ipaddress.ip_network(cidr, strict=False) for cidr in cidrs]
        self.contains = lru_cache(maxsize=_CACHE_SIZE)(self._contains)

    def _contains(self, host: str) -> bool:
        try:
            address = ipaddress.ip_address(host.partition("%")[0])
        except ValueError:
            return False
        return any(address in network for network in self._networks)

    def admit(self, host: str) -> bool:
        """Return whether gossip from `host` is accepted. Log a warning if not."""
        if self.contains(host):
            return True
        _log.warning("dropped gossip from outside the allowed CIDRs", address=host)
        return False

    def check_member(self, members: Sequence[Member], own_name: str) -> None:
        """Raise `RefusedMerge` if `members` is a single member whose address is outside the allowed networks.

        Checking the source of packets is not enough, because an accepted member may gossip about such a member.
        """
        if len(members) == 1 and members[0].name != own_name and not self.contains(members[0].address):
            raise RefusedMerge(f"{members[0].address} is not in the allowed CIDRs")
