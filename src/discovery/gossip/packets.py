"""Encoding and decoding of UDP packets."""

from typing import Final, NamedTuple

import msgspec

from .codec import (
    COMPOUND_OVERHEAD,
    MAX_DECOMPRESSED_PACKET_BYTES,
    MalformedMessage,
    add_crc,
    check_crc,
    compress_message,
    decompress_message,
    make_compound,
    split_compound,
    unpack,
)
from .members import Address
from .messages import Compressed, Kind
from .security import ENCRYPTION_OVERHEAD, CannotDecrypt, Protection

MAX_PACKET_BYTES: Final = 1400
"""Maximum size of a sent packet without its checksum, chosen so that every network path can carry it."""

MAX_USER_MESSAGE_BYTES: Final = MAX_PACKET_BYTES - ENCRYPTION_OVERHEAD - 2 * COMPOUND_OVERHEAD - 1
"""Maximum size of a user message that still fits into a packet with encryption and all headers."""

_MAX_DEPTH: Final = 4
"""Maximum depth to which compound and compressed messages may be nested."""
_MAX_COMPRESSED_BYTES: Final = 8192
"""Maximum total size of the compressed messages in a packet. Other members send packets of up to 1400 bytes."""
_MAX_MESSAGES: Final = 512
"""Maximum number of messages in one packet. Further messages are ignored."""


class Packet(NamedTuple):
    """Packet to send."""

    data: bytes
    destination: Address


class DecodedPacket(msgspec.Struct, frozen=True):
    """Messages of a packet, and the errors in the rest of it."""

    messages: list[bytes]
    errors: list[str]


class _TooLarge(Exception):
    """Packet that exceeds a limit. The rest of it is ignored."""


class _Decoding:
    """State of decoding one packet, with limits for the total size of its compressed and its decompressed messages.

    Compound and compressed messages may contain each other. With only a limit for each message, one packet could expand to
    gigabytes.
    """

    def __init__(self, packet: DecodedPacket) -> None:
        self.messages = packet.messages
        self.errors = packet.errors
        self._compressed_available = _MAX_COMPRESSED_BYTES
        self._available = MAX_DECOMPRESSED_PACKET_BYTES

    def decompress(self, body: bytes) -> bytes:
        compressed = unpack(body, Compressed)
        self._compressed_available -= len(compressed.buf)
        if self._compressed_available < 0:
            raise _TooLarge(f"packet has more than {_MAX_COMPRESSED_BYTES} compressed bytes")
        try:
            data = decompress_message(compressed, self._available)
        except MalformedMessage as error:
            # The work until the error counts too, so do not continue.
            raise _TooLarge(str(error)) from error
        self._available -= len(data)
        return data

    def add(self, message: bytes) -> None:
        if len(self.messages) == _MAX_MESSAGES:
            raise _TooLarge(f"packet has more than {_MAX_MESSAGES} messages")
        self.messages.append(message)


class PacketCodec:
    """Encoder and decoder of packets. `protection` defines encryption and compression."""

    def __init__(self, protection: Protection) -> None:
        self._protection = protection

    @property
    def capacity(self) -> int:
        """Bytes available for messages in one packet."""
        return MAX_PACKET_BYTES - (ENCRYPTION_OVERHEAD if self._protection.encrypts else 0)

    def encode(self, messages: list[bytes], *, crc: bool) -> bytes:
        data = make_compound(messages)
        if self._protection.compress:
            compressed = compress_message(data)
            data = compressed if len(compressed) < len(data) else data
        if crc:
            data = add_crc(data)
        keyring = self._protection.keyring
        if keyring is not None and self._protection.encrypts:
            return keyring.encrypt(data, self._protection.rng)
        return data

    def decode(self, data: bytes) -> DecodedPacket:
        """Decode a packet. Never raises: invalid parts are reported in `errors`."""
        packet = DecodedPacket([], [])
        try:
            data = self._decrypt(data)
            if data[:1] == bytes((Kind.CRC,)):
                data = check_crc(data[1:])
            self._decode_message(data, _Decoding(packet), _MAX_DEPTH)
        except (MalformedMessage, CannotDecrypt, _TooLarge) as error:
            packet.errors.append(str(error))
        return packet

    def _decrypt(self, data: bytes) -> bytes:
        if self._protection.keyring is None:
            return data
        try:
            return self._protection.keyring.decrypt(data)
        except CannotDecrypt:
            if self._protection.verify_incoming:
                raise
            return data

    def _decode_message(self, data: bytes, packet: _Decoding, depth: int) -> None:
        if not data:
            raise MalformedMessage("message is empty")
        if data[0] not in (Kind.COMPOUND, Kind.COMPRESS):
            packet.add(data)
        elif not depth:
            raise MalformedMessage(f"more than {_MAX_DEPTH} nested layers")
        elif data[0] == Kind.COMPRESS:
            self._decode_message(packet.decompress(data[1:]), packet, depth - 1)
        else:
            self._decode_compound(data[1:], packet, depth)

    def _decode_compound(self, body: bytes, packet: _Decoding, depth: int) -> None:
        parts, missing = split_compound(body)
        if missing:
            packet.errors.append(f"{missing} parts of a compound message are truncated")
        for part in parts:
            try:
                self._decode_message(part, packet, depth - 1)
            except MalformedMessage as error:
                packet.errors.append(str(error))
