"""Table of the TLS settings that each interface has, and the handshakes that show their effect."""

import json
import shutil
import ssl
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

import pytest

from tests.framework.agents import Agent
from tests.framework.certificates import Ca
from tests.framework.waiting import until

Probe = Callable[[ssl.SSLContext], bytes]
"""Function that returns the certificate of an interface in DER. It is empty if the interface rejects the caller."""


class Case(NamedTuple):
    """Settings, and the names of a caller that they accept and of one that they reject."""

    keys: tuple[str, ...]
    accepted: str
    refused: str = ""


CASES: Final = (
    Case(("cert_file", "key_file"), "anonymous"),
    Case(("ca_file", "verify_incoming"), "other", "usual"),
    Case(("ca_path", "verify_incoming"), "other", "usual"),
    Case(("tls_min_version",), "anonymous", "AES128"),
    Case(("tls_cipher_suites",), "AES128", "AES256"),
)


def list_cases(block: str, *values: object) -> list[Any]:
    """Return the parameters `block, case, *values` for each case. `block` is a block in `tls`."""
    prefix = "" if block == "defaults" else f"tls.{block}."
    return [
        pytest.param(
            block,
            case,
            *values,
            marks=pytest.mark.effect_of(*(prefix + key for key in case.keys)),
            id="-".join(map(str, (block, case.keys[0], *values))),
        )
        for case in CASES
    ]


class Table:
    """Certificates of two CAs, and the configuration file `file`. The first CA is in `tls.defaults`."""

    def __init__(self, directory: Path) -> None:
        self.file = directory / "tls.json"
        usual, other = Ca(directory, "usual_ca"), Ca(directory, "other_ca")
        self._pairs = {"usual": usual.issue("usual", "server.dc1.consul"), "other": other.issue("other", "server.dc1.consul")}
        (directory / "authorities").mkdir()
        shutil.copy(other.file, directory / "authorities")
        self._defaults = {"ca_file": usual.file, "cert_file": self._pairs["usual"][0], "key_file": self._pairs["usual"][1]}
        self._values = {
            "cert_file": self._pairs["other"][0],
            "key_file": self._pairs["other"][1],
            "ca_file": other.file,
            "ca_path": str(directory / "authorities"),
            "verify_incoming": True,
            "tls_min_version": "TLSv1_3",
            "tls_cipher_suites": "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
        }
        self.write({})

    def write(self, blocks: Mapping[str, Mapping[str, object]], **flat: object) -> None:
        defaults = {**self._defaults, **blocks.get("defaults", {})}
        if "ca_path" in defaults:
            del defaults["ca_file"]
        self.file.write_text(json.dumps({"tls": {**blocks, "defaults": defaults}, **flat}))

    def create_caller(self, name: str) -> ssl.SSLContext:
        """Return a caller with the certificate of this name, with only this cipher of TLS 1.2, or an anonymous one."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        if name in self._pairs:
            context.load_cert_chain(*self._pairs[name])
        elif name != "anonymous":
            context.maximum_version = ssl.TLSVersion.TLSv1_2
            context.set_ciphers(f"ECDHE+{name}+AESGCM")
        return context

    def assert_effect(self, agent: Agent, block: str, case: Case, probe: Probe) -> None:
        """Assert that the settings of `case` in `block` change what `probe` sees, and that their removal restores it."""
        self.write({block: {key: self._values[key] for key in case.keys}})
        agent.http("PUT", "/v1/agent/reload")
        # A child process gets the settings after the reload has ended.
        self._wait_for(probe, case.accepted, "other" if "cert_file" in case.keys else "usual")
        if case.refused:
            until(lambda: not probe(self.create_caller(case.refused)), f"the rejection of {case.refused}")
            assert probe(self.create_caller(case.accepted))
        self.write({})
        agent.http("PUT", "/v1/agent/reload")
        self._wait_for(probe, case.refused or case.accepted, "usual")

    def _wait_for(self, probe: Probe, caller: str, certificate: str) -> None:
        expected = ssl.PEM_cert_to_DER_cert(Path(self._pairs[certificate][0]).read_text())
        until(lambda: probe(self.create_caller(caller)) == expected, f"{caller} to get the certificate {certificate}")
