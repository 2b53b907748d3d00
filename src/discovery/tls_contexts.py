"""Creation of all TLS contexts, with one policy for certificate chains.

Each trusted certificate is a trust anchor, whether it is a root, an intermediate or a leaf. Its issuer and its siblings gain no
trust from it. Certificates may omit extensions that RFC 5280 requires, as those of many CAs for Kubernetes and etcd do.

The functions that read files block, and raise `OSError`, which includes `ssl.SSLError`. Its `filename` and
`strerror` say which file is unusable and why, without any of its content.

Source: `Certificate.Verify` in Go's `crypto/x509`, and `LoadCAs` in Consul's `tlsutil`.
"""

import contextlib
import os
import ssl
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Final
lazy import ctypes
lazy import tempfile

from discovery.syntax.pem import extract_blocks

_MFD_CLOEXEC: Final = 1
_REASONS: Final = {
    "KEY_VALUES_MISMATCH": "the key does not belong to the certificate",
    "NO_CERTIFICATE_OR_CRL_FOUND": "it holds no certificate in PEM",
}


def create_context[Context: ssl.SSLContext](kind: type[Context], *, is_server: bool = False, verify: bool = True) -> Context:
    """Return a context that trusts no CA yet. A client verifies its peer unless `verify` is false. A server does not."""
    context = kind(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if not verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context


def load_cas(context: ssl.SSLContext, source: Path | str) -> None:
    """Trust the certificates in a file, or in a PEM text."""
    blocks = extract_blocks(source.read_bytes() if isinstance(source, Path) else source, "CERTIFICATE")
    with provide_file(blocks) as path, _explain_errors("a certificate in it is damaged or incomplete", source):
        context.load_verify_locations(path)


def load_key_pair(context: ssl.SSLContext, certificate: Path | str, key: Path | str) -> None:
    """Present a certificate with its chain. It and its key are each a file or a PEM text."""
    chain, secret = (each.read_bytes() if isinstance(each, Path) else each for each in (certificate, key))
    with (
        provide_file(extract_blocks(chain, "CERTIFICATE") + extract_blocks(secret, "PRIVATE KEY")) as path,
        _explain_errors("the certificate or key is missing, damaged, encrypted or not in PEM", certificate, key),
    ):
        # Without a password, OpenSSL would ask for one on the terminal. It is ignored for keys that are not encrypted.
        context.load_cert_chain(path, password="")


@contextlib.contextmanager
def _explain_errors(default: str, *sources: Path | str) -> Iterator[None]:
    """Replace OpenSSL's text, which is often only "PEM lib". `default` is for errors without a reason."""
    try:
        yield
    except ssl.SSLError as error:
        reason = error.reason or ""
        error.strerror = _REASONS.get(reason) or reason.lower().replace("_", " ") or default
        error.filename = " and ".join(dict.fromkeys(str(source) for source in sources if isinstance(source, Path)))
        raise


def select_ca_files(ca_file: str, ca_path: str) -> list[Path]:
    """Return the files that a client trusts. As in Consul, `ca_path` counts only without `ca_file`."""
    if ca_file:
        return [Path(ca_file)]
    return list_ca_files(ca_path) if ca_path else []


def list_ca_files(ca_path: str) -> list[Path]:
    """Return the files with certificates at a path and below it. OpenSSL itself reads only files with hashes as names."""
    root = Path(ca_path)
    if not root.is_file():
        # `rglob` hides the errors of the directory itself.
        os.listdir(root)
    files = filter(Path.is_file, (root, *root.rglob("*")))
    return sorted(path for path in files if extract_blocks(path.read_bytes(), "CERTIFICATE"))


@contextlib.contextmanager
def provide_file(content: bytes) -> Iterator[str]:
    """Yield the path of a file with this content, because OpenSSL reads only files. It is in memory, if the system allows it."""
    has_memory_files = sys.platform == "linux" and Path("/proc/self/fd").exists()
    # A temporary file can be read by the current user only, and exists for a moment.
    with open(_create_memory_file(), "wb") if has_memory_files else tempfile.NamedTemporaryFile() as file:
        file.write(content)
        file.flush()
        yield f"/proc/self/fd/{file.fileno()}" if has_memory_files else file.name


def _create_memory_file() -> int:
    if hasattr(os, "memfd_create"):
        return os.memfd_create("certificate")
    # The Python of our packages lacks that function. A temporary file would put keys on a disk, which may also be read-only.
    descriptor: int = _load_libc().memfd_create(b"certificate", _MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


@cache
def _load_libc() -> ctypes.CDLL:
    # Each instance has reference cycles.
    return ctypes.CDLL(None, use_errno=True)
