"""Verification of certificate chains with OpenSSL."""

import subprocess
from pathlib import Path

NOW = 1_800_000_000 * 10**9


def verify(directory: Path, trusted: str, chain: str, at: int = NOW) -> str:
    """Return OpenSSL's verdict about the first certificate of `chain`. The others connect it with a trusted one."""
    (directory / "trusted.pem").write_text(trusted)
    (directory / "chain.pem").write_text(chain)
    command = [
        "openssl",
        "verify",
        "-x509_strict",
        "-attime",
        str(at // 10**9),
        "-CAfile",
        "trusted.pem",
        "-untrusted",
        "chain.pem",
    ]
    done = subprocess.run([*command, "chain.pem"], cwd=directory, capture_output=True, text=True, check=False)
    return done.stdout + done.stderr
