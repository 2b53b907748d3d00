"""Gossip encryption: AES-GCM with a keyring. The first key encrypts, and all keys can decrypt.

An encrypted payload is `version | nonce (12) | ciphertext | tag (16)`. Version 1 encrypts the plaintext as it is. Version 0,
used by very old agents, pads it to 16 bytes first (PKCS#7). On a stream, `0A | length (4)` precedes the payload, and these five
bytes are the additional authenticated data. Packets have none.
"""

import random
from collections.abc import Iterable
from typing import Final

import msgspec
lazy from cryptography.exceptions import InvalidTag
lazy from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from .codec import compress_message
from .messages import Kind

ENCRYPTION_OVERHEAD: Final = 29
"""Bytes that version 1 adds to a packet."""
STREAM_HEADER_BYTES: Final = 5
MAX_STREAM_PAYLOAD_BYTES: Final = 20 << 20

_NONCE_BYTES: Final = 12
_BLOCK_BYTES: Final = 16
_KEY_SIZES_BYTES: Final = (16, 24, 32)
_VERSION_PADDED = 0
_VERSION_UNPADDED = 1


class CannotDecrypt(ValueError):
    """Payload that no installed key can decrypt."""


class KeyRefused(ValueError):
    """Error for an invalid change of the keyring. It uses the same error texts as memberlist."""


def check_key(key: bytes) -> None:
    """Raise `KeyRefused` if the length of the key is not valid for AES."""
    if len(key) not in _KEY_SIZES_BYTES:
        raise KeyRefused("key size must be 16, 24 or 32 bytes")


class Keyring:
    """Keys in the order in which decryption tries them. The first is the primary key, which encrypts.

    Raises `KeyRefused` for keys with an invalid length.
    """

    def __init__(self, keys: Iterable[bytes]) -> None:
        self._ciphers: dict[bytes, AESGCM] = {}
        for key in keys:
            self.add(key)
        if not self._ciphers:
            raise KeyRefused("keyring must contain at least one key")

    @property
    def keys(self) -> list[bytes]:
        return list(self._ciphers)

    @property
    def primary(self) -> bytes:
        return next(iter(self._ciphers))

    def add(self, key: bytes) -> None:
        """Install a key, so that messages encrypted with it are accepted."""
        check_key(key)
        self._ciphers.setdefault(key, AESGCM(key))

    def use(self, key: bytes) -> None:
        """Make an installed key the primary key."""
        if key not in self._ciphers:
            raise KeyRefused("requested key is not in the keyring")
        cipher = self._ciphers.pop(key)
        self._ciphers = {key: cipher, **self._ciphers}

    def remove(self, key: bytes) -> None:
        if key == self.primary:
            raise KeyRefused("removing the primary key is not allowed")
        self._ciphers.pop(key, None)

    def encrypt(self, plaintext: bytes, rng: random.Random, additional: bytes = b"") -> bytes:
        """Encrypt `plaintext` as a payload of version 1."""
        nonce = rng.randbytes(_NONCE_BYTES)
        return bytes((_VERSION_UNPADDED,)) + nonce + self._ciphers[self.primary].encrypt(nonce, plaintext, additional)

    def decrypt(self, payload: bytes, additional: bytes = b"") -> bytes:
        """Decrypt a payload of either version. Raises `CannotDecrypt`."""
        if not payload:
            raise CannotDecrypt("Cannot decrypt empty payload")
        version = payload[0]
        if version not in (_VERSION_PADDED, _VERSION_UNPADDED):
            raise CannotDecrypt(f"Unsupported encryption version {version}")
        if len(payload) < ENCRYPTION_OVERHEAD + (_BLOCK_BYTES if version == _VERSION_PADDED else 0):
            raise CannotDecrypt("Payload is too small to decrypt")
        plaintext = self._try_keys(payload[1 : 1 + _NONCE_BYTES], payload[1 + _NONCE_BYTES :], additional)
        return _remove_padding(plaintext) if version == _VERSION_PADDED else plaintext

    def _try_keys(self, nonce: bytes, ciphertext: bytes, additional: bytes) -> bytes:
        for cipher in self._ciphers.values():
            try:
                return cipher.decrypt(nonce, ciphertext, additional)
            except InvalidTag:
                continue
        raise CannotDecrypt("No installed keys could decrypt the message")

    def encrypt_stream(self, plaintext: bytes, rng: random.Random) -> bytes:
        """Encrypt the content of a stream, and return it with its header."""
        header = encode_stream_header(len(plaintext) + ENCRYPTION_OVERHEAD)
        return header + self.encrypt(plaintext, rng, header)

    def decrypt_stream(self, header: bytes, payload: bytes) -> bytes:
        """Decrypt the payload that follows a stream header. Raises `CannotDecrypt`."""
        return self.decrypt(payload, header)


def encode_stream_header(length: int) -> bytes:
    return bytes((Kind.ENCRYPT,)) + length.to_bytes(4, "big")


def _remove_padding(plaintext: bytes) -> bytes:
    padding = plaintext[-1] if plaintext else 0
    if not 1 <= padding <= _BLOCK_BYTES or len(plaintext) % _BLOCK_BYTES:
        raise CannotDecrypt("invalid padding")
    return plaintext[:-padding]


class Protection(msgspec.Struct):
    """Encryption and compression of gossip.

    `verify_incoming` and `verify_outgoing` are only disabled while encryption is being introduced.
    """

    rng: random.Random
    keyring: Keyring | None
    verify_incoming: bool = True
    verify_outgoing: bool = True
    compress: bool = False

    @property
    def encrypts(self) -> bool:
        return self.keyring is not None and self.verify_outgoing

    def encode_stream(self, message: bytes) -> bytes:
        if self.compress:
            message = compress_message(message)
        if self.keyring is not None and self.encrypts:
            return self.keyring.encrypt_stream(message, self.rng)
        return message
