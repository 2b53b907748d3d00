"""Values of the types `inet` and `cidr`. Source: PostgreSQL 15, section 8.9, "Network Address Types"."""

import re
from ipaddress import IPv6Address
from typing import Final, NamedTuple

IPV4: Final = r"([0-9]+\.){0,3}[0-9]+\.?(/[0-9]+)?"
_GROUP: Final = "[0-9a-fA-F]{1,4}"
_NUMBER: Final = "(0|[1-9][0-9]{0,2})"
_GROUPS: Final = rf"({_GROUP}:){{0,7}}({_GROUP}|{_NUMBER}(\.{_NUMBER}){{3}})"
IPV6: Final = f"({_GROUPS}|({_GROUP}(:{_GROUP}){{0,6}})?::({_GROUPS})?)(/{_NUMBER})?"


class Address(NamedTuple):
    packed: bytes
    prefix_length: int

    @property
    def sort_key(self) -> str:
        """Form in the engine: the version, the bits of the network, a slash, and the other bits. It sorts as in PostgreSQL."""
        bits = "".join(f"{byte:08b}" for byte in self.packed)
        return f"{4 if len(self.packed) == 4 else 6}{bits[: self.prefix_length]}/{bits[self.prefix_length :]}"

    def require_valid(self, *, is_network: bool) -> Address:
        """Return the address. Raise `ValueError` if its prefix is too long, or if a network has bits after it."""
        if self.prefix_length > 8 * len(self.packed) or (is_network and "1" in self.sort_key.partition("/")[2]):
            raise ValueError
        return self

    def format(self, *, is_network: bool) -> str:
        return self._format_host() + (f"/{self.prefix_length}" if is_network or self.prefix_length < 8 * len(self.packed) else "")

    def _format_host(self) -> str:
        octets = ".".join(map(str, self.packed[-4:]))
        if len(self.packed) == 4:
            return octets
        if self.packed.startswith(bytes(10) + b"\xff\xff"):
            return f"::ffff:{octets}"
        return f"::{octets}" if self.packed.startswith(bytes(12)) and any(self.packed[12:14]) else str(IPv6Address(self.packed))


def parse_address(text: str, *, is_network: bool) -> Address:
    """Raise `ValueError` for an invalid text. Unlike in PostgreSQL, a shortened `cidr` needs a prefix length."""
    host, _, prefix = text.partition("/")
    if re.fullmatch(IPV4, text):
        octets = bytes(map(int, host.removesuffix(".").split(".")))
        # The octets after the prefix may be missing.
        if int(prefix or 32) // 8 > len(octets):
            raise ValueError
        return Address(octets.ljust(4, b"\0"), int(prefix or 32)).require_valid(is_network=is_network)
    if not re.fullmatch(IPV6, text):
        raise ValueError
    return Address(IPv6Address(host).packed, int(prefix or 128)).require_valid(is_network=is_network)
