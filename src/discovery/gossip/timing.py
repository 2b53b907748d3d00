"""Timing of the gossip protocol: memberlist's defaults for LAN and WAN, and Consul's for `-dev`."""

import msgspec
from msgspec.structs import replace


class Timing(msgspec.Struct, frozen=True, kw_only=True):
    """Intervals and timeouts in seconds. The first six fields are those of Consul's `gossip_lan` and `gossip_wan`."""

    gossip_interval: float = 0.2
    gossip_nodes: int = 3
    probe_interval: float = 1.0
    probe_timeout: float = 0.5
    """Time to wait for an ack before asking other nodes to ping the target.

    It should exceed the 99th percentile of round-trip times. Unlike `probe_interval`, it does not grow with poor local health.
    """
    suspicion_mult: int = 4
    retransmit_mult: int = 4

    indirect_checks: int = 3
    suspicion_max_timeout_mult: int = 6
    awareness_max_multiplier: int = 8
    push_pull_interval: float = 30.0
    gossip_to_the_dead_time: float = 30.0
    """Time for which a dead node still receives gossip, so that it can refute."""
    dead_node_reclaim_time: float = 30.0
    """Time after which another address may reclaim the name of a dead node."""
    tcp_timeout: float = 10.0

    @property
    def refutation_time(self) -> float:
        """Time that a live node needs to refute a wrong message that it has failed or left.

        No other node may take the node's place before this time has passed.
        """
        return 2 * self.probe_timeout


LAN = Timing()
WAN = Timing(
    gossip_interval=0.5,
    gossip_nodes=3,
    probe_interval=5.0,
    probe_timeout=3.0,
    suspicion_mult=6,
    push_pull_interval=60.0,
    gossip_to_the_dead_time=60.0,
    tcp_timeout=30.0,
)
LOCAL = replace(LAN, gossip_interval=0.1, probe_interval=0.1, probe_timeout=0.1, suspicion_mult=3)
