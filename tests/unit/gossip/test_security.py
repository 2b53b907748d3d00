"""Encryption of packets and streams: payload versions, key sizes, keyring changes, and plaintext."""

import random

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from discovery.gossip.codec import encode
from discovery.gossip.keys import KeyResult
from discovery.gossip.messages import Nack, Ping
from discovery.gossip.packets import MAX_PACKET_BYTES, PacketCodec
from discovery.gossip.security import ENCRYPTION_OVERHEAD, CannotDecrypt, KeyRefused, Keyring, Protection, encode_stream_header
from discovery.gossip.serf_messages import KeyResponse
from discovery.gossip.streams import StreamError, StreamParser

RNG = random.Random(5)
KEYS = [bytes(range(size)) for size in (16, 24, 32)]
NONCE = bytes(range(12))


def encrypt_with_padding(key: bytes, plain: bytes, additional: bytes = b"") -> bytes:
    """Return a payload of version 0, as very old agents send it."""
    padding = 16 - len(plain) % 16
    return b"\0" + NONCE + AESGCM(key).encrypt(NONCE, plain + bytes((padding,)) * padding, additional)


@pytest.mark.parametrize("key", KEYS, ids=len)
def test_keyring_decrypts_both_payload_versions(key: bytes) -> None:
    keyring = Keyring([key])
    for size in (0, 1, 15, 16, 17, 1000):
        plain = RNG.randbytes(size)
        payload = keyring.encrypt(plain, RNG)
        assert payload[0] == 1
        assert len(payload) == size + ENCRYPTION_OVERHEAD
        assert keyring.decrypt(payload) == plain
        assert keyring.decrypt(encrypt_with_padding(key, plain)) == plain


@pytest.mark.parametrize("key", KEYS, ids=len)
def test_stream_parser_decrypts_both_payload_versions(key: bytes) -> None:
    message = encode(Ping(7, "n1"))
    protection = Protection(RNG, Keyring([key]))
    assert StreamParser(protection).feed(protection.encode_stream(message)) == Ping(7, "n1")
    length = ENCRYPTION_OVERHEAD + (len(message) // 16 + 1) * 16
    old = encode_stream_header(length) + encrypt_with_padding(key, message, encode_stream_header(length))
    assert StreamParser(protection).feed(old) == Ping(7, "n1")


def test_encrypted_stream_header_is_authenticated() -> None:
    keyring = Keyring([KEYS[0]])
    message = encode(Ping(7, "n1"))
    without = encode_stream_header(len(message) + ENCRYPTION_OVERHEAD) + keyring.encrypt(message, RNG)
    with pytest.raises(StreamError, match="No installed keys could decrypt the message"):
        StreamParser(Protection(RNG, keyring)).feed(without)


def test_keyring_encrypts_with_primary_and_decrypts_with_any_key() -> None:
    old, new = Keyring(KEYS[:1]), Keyring(KEYS[:2])
    assert new.decrypt(old.encrypt(b"x", RNG)) == b"x"
    new.use(KEYS[1])
    assert new.keys == [KEYS[1], KEYS[0]]
    with pytest.raises(CannotDecrypt, match="No installed keys could decrypt the message"):
        old.decrypt(new.encrypt(b"x", RNG))


def test_invalid_keyring_changes_are_refused() -> None:
    keyring = Keyring(KEYS[:2])
    with pytest.raises(KeyRefused, match="removing the primary key is not allowed"):
        keyring.remove(KEYS[0])
    with pytest.raises(KeyRefused, match="requested key is not in the keyring"):
        keyring.use(KEYS[2])
    with pytest.raises(KeyRefused, match="key size must be 16, 24 or 32 bytes"):
        keyring.add(bytes(15))
    keyring.add(KEYS[1])
    keyring.remove(KEYS[1])
    assert keyring.keys == KEYS[:1]
    with pytest.raises(KeyRefused):
        Keyring([])


@pytest.mark.parametrize(
    ("payload", "reason"),
    [
        (b"", "empty payload"),
        (b"\x02" + bytes(40), "Unsupported encryption version 2"),
        (b"\x01" + bytes(27), "too small"),
        (b"\x00" + bytes(40), "too small"),
        (b"\x01" + bytes(40), "No installed keys"),
    ],
)
def test_invalid_payload_cannot_be_decrypted(payload: bytes, reason: str) -> None:
    with pytest.raises(CannotDecrypt, match=reason):
        Keyring(KEYS).decrypt(payload)


def test_decryption_detects_every_flipped_bit() -> None:
    keyring = Keyring(KEYS[:1])
    payload = keyring.encrypt(b"payload", RNG)
    for bit in range(8, len(payload) * 8):
        corrupt = bytearray(payload)
        corrupt[bit // 8] ^= 1 << bit % 8
        with pytest.raises(CannotDecrypt):
            keyring.decrypt(bytes(corrupt))


def test_invalid_padding_is_rejected() -> None:
    for last in (0, 17):
        payload = b"\0" + NONCE + AESGCM(KEYS[0]).encrypt(NONCE, bytes(15) + bytes((last,)), b"")
        with pytest.raises(CannotDecrypt, match="invalid padding"):
            Keyring(KEYS[:1]).decrypt(payload)


def test_plaintext_is_accepted_only_without_verify_incoming() -> None:
    message = encode(Nack(1))
    strict, lenient = (Protection(RNG, Keyring(KEYS[:1]), verify_incoming=verify) for verify in (True, False))
    assert PacketCodec(strict).decode(message).messages == []
    assert PacketCodec(lenient).decode(message).messages == [message]
    assert StreamParser(lenient).feed(encode(Ping(1, "a"))) == Ping(1, "a")
    with pytest.raises(StreamError, match="Encryption is configured but remote state is not encrypted"):
        StreamParser(strict).feed(encode(Ping(1, "a")))


def test_encrypted_stream_without_keyring_is_rejected() -> None:
    with pytest.raises(StreamError, match="Remote state is encrypted and encryption is not configured"):
        StreamParser(Protection(RNG, keyring=None)).feed(b"\x0a\0\0\0\x10")


def test_encrypted_stream_above_size_limit_is_rejected_immediately() -> None:
    with pytest.raises(StreamError, match="larger than limit"):
        StreamParser(Protection(RNG, Keyring(KEYS))).feed(b"\x0a\xff\xff\xff\xff")


def test_plaintext_packet_has_no_encryption_overhead() -> None:
    protection = Protection(RNG, Keyring(KEYS), verify_outgoing=False)
    assert PacketCodec(protection).encode([encode(Nack(1))], crc=False) == encode(Nack(1))
    assert PacketCodec(protection).capacity == MAX_PACKET_BYTES
    assert PacketCodec(Protection(RNG, Keyring(KEYS))).capacity == MAX_PACKET_BYTES - ENCRYPTION_OVERHEAD


def test_equal_key_responses_are_decoded_once(monkeypatch: pytest.MonkeyPatch) -> None:
    decoded: list[bytes] = []
    response = KeyResponse(result=True, keys=["a"])

    def decode(_: KeyResult, payload: bytes) -> KeyResponse:
        decoded.append(payload)
        return response

    monkeypatch.setattr(KeyResult, "_decode", decode)
    result = KeyResult(5000)
    for number in range(5000):
        result.add(f"n{number}", b"payload")
    assert (len(decoded), result.responses, result.keys) == (1, 5000, {"a": 5000})
