"""Serf messages from a host that has the gossip key, but is not a member."""

import random
import socket
from collections.abc import Sequence

from discovery.gossip import keys, serf_messages
from discovery.gossip.messages import Kind
from discovery.gossip.packets import PacketCodec
from discovery.gossip.security import Keyring, Protection
from discovery.gossip.serf_messages import KeyRequest, Query, SerfMessage
from tests.framework.agents import SERF_PORT

NO_BROADCAST = 2


def send_packet(address: str, key: bytes, messages: Sequence[SerfMessage]) -> None:
    """Send the messages in one packet to the LAN port of an agent."""
    codec = PacketCodec(Protection(random.Random(0), Keyring([key])))
    packet = codec.encode([bytes((Kind.USER,)) + serf_messages.encode(each) for each in messages], crc=False)
    with socket.socket(type=socket.SOCK_DGRAM) as sender:
        sender.sendto(packet, (address, SERF_PORT))


def create_query(name: str, time: int, payload: bytes = b"", flags: int = NO_BROADCAST) -> Query:
    """Return a query whose responses go to a closed port."""
    return Query(time, sum(name.encode()), bytes((127, 0, 99, 99)), 9, "forger", flags=flags, name=name, payload=payload)


def create_key_queries(operations: Sequence[str], time: int, old: bytes, new: bytes, flags: int = NO_BROADCAST) -> list[Query]:
    """Return queries that install or use `new`, or remove `old`."""
    return [
        create_query(each, time, serf_messages.encode(KeyRequest(old if each == keys.REMOVE else new)), flags)
        for each in operations
    ]
