"""Usage: python -m tests.release.docs.ping HOST OLD_KEY NEW_KEY. Fail unless the gossip port of HOST accepts only the new key."""

import base64
import random
import socket
import sys

from discovery.gossip.codec import encode, unpack
from discovery.gossip.messages import Ack, Ping
from discovery.gossip.packets import PacketCodec
from discovery.gossip.security import Keyring, Protection

if __name__ == "__main__":
    old, new = (Keyring([base64.b64decode(key)]) for key in sys.argv[2:])
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as connection:
        connection.settimeout(30)
        for number, keyring in enumerate((old, new), 1):
            connection.sendto(keyring.encrypt(encode(Ping(seq_no=number)), random.SystemRandom()), (sys.argv[1], 8301))
        # The agent responds in order, so a response to the old key would come first.
        packet = PacketCodec(Protection(random.SystemRandom(), new)).decode(connection.recv(65536))
        assert unpack(packet.messages[0][1:], Ack).seq_no == 2
