"""TLS handshakes, and descriptions of failed handshakes.

A description states what is wrong with which certificate, and names the responsible configuration option. After a failed
handshake, `accept_tls` and `connect_tls` send the TLS alert, so that the peer can log the reason too. The event loop alone would
discard this alert.
"""

import asyncio
import contextlib
import ipaddress
import re
import socket
import ssl
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from typing import Any, Final, NamedTuple

from discovery.tls_contexts import create_context, load_cas

from .connection_types import SNAPSHOT


class TlsFailure(NamedTuple):
    """Reason why a TLS connection has failed, and the configuration option that is responsible."""

    reason: str
    setting: str

    def describe(self, peer: str) -> str:
        """Return the error text for a failed handshake with `peer`. The pattern `FAILED_HANDSHAKE` must match this text."""
        return f"TLS handshake with {peer} failed: {self.reason} (setting: {self.setting})"


FAILED_HANDSHAKE: Final = re.compile(r"TLS handshake with \S+ failed: .*?\(setting: .*?\)")

UNKNOWN_CA: Final = TlsFailure("the peer's certificate is from an unknown authority", "ca_file or ca_path")
_PLAIN: Final = TlsFailure("the peer does not use TLS", "verify_outgoing of the peer")
_VERSION: Final = TlsFailure("the peer supports no common TLS version", "tls_min_version")

_X509_NOT_YET_VALID: Final = 9
_X509_EXPIRED: Final = 10
_X509_UNKNOWN_CA: Final = frozenset({2, 18, 19, 20, 21})
_X509_WRONG_NAME: Final = frozenset({62, 64})
"""OpenSSL's verification results (X509_V_ERR_...)."""

_REASONS: Final = {
    "WRONG_VERSION_NUMBER": _PLAIN,
    "HTTP_REQUEST": _PLAIN,
    "UNSUPPORTED_PROTOCOL": _VERSION,
    "TLSV1_ALERT_PROTOCOL_VERSION": _VERSION,
    "NO_SHARED_CIPHER": TlsFailure("the peer supports no common cipher suite", "tls_cipher_suites"),
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": TlsFailure("the peer requires a certificate, and this agent has none", "cert_file"),
    # Before TLS 1.3, there is no alert of its own for a missing certificate.
    "SSLV3_ALERT_HANDSHAKE_FAILURE": TlsFailure(
        "the peer rejected the connection, because it requires a certificate or supports no common cipher suite", "cert_file"
    ),
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": TlsFailure("the peer rejects this agent's certificate, which has expired", "cert_file"),
    "TLSV1_ALERT_UNKNOWN_CA": TlsFailure(
        "the peer rejects this agent's certificate, whose CA it does not know", "cert_file, and ca_file of the peer"
    ),
    "SSLV3_ALERT_BAD_CERTIFICATE": TlsFailure(
        "the peer rejects this agent's certificate, which is not valid yet or does not contain the expected name", "cert_file"
    ),
}


class HandshakeRefused(Exception):
    """Reason to refuse a connection. `setting` is the responsible configuration option, or empty."""

    def __init__(self, reason: str, setting: str = "") -> None:
        super().__init__(reason)
        self.setting = setting


class _NameRefused(ssl.SSLError):
    """Error for a peer whose certificate is valid, but has none of the allowed names."""

    failure: TlsFailure


_handshaking: ContextVar[socket.socket] = ContextVar("handshaking")
"""Socket whose handshake begins in this task."""


class _AlertingSession(ssl.SSLObject):
    """TLS session that sends the alert with the reason to the peer if the handshake fails."""

    _outgoing: ssl.MemoryBIO
    _socket: socket.socket | None
    _type_byte: int | None = None

    def attach(self, outgoing: ssl.MemoryBIO) -> None:
        """Remember the buffer that will contain the alert, and the socket of this task."""
        self._outgoing = outgoing
        self._socket = _handshaking.get(None)

    def do_handshake(self) -> None:
        try:
            super().do_handshake()
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
            raise
        except ssl.SSLError:
            if self._socket is not None:
                # The peer may have closed the connection, or read nothing. Then it does not need the reason.
                with contextlib.suppress(OSError):
                    self._socket.send(self._outgoing.read())
            raise
        self._socket = None
        if isinstance(self.context, AlertingContext) and (failure := self.context.find_name_refusal(self)):
            refusal = _NameRefused(failure.reason)
            refusal.failure = failure
            raise refusal

    def read(self, len: int = 1024, buffer: Any = None) -> bytes:
        """Return decrypted data. On a snapshot connection, treat the client's `close_notify` as if no data had arrived yet.

        Agents send `close_notify` after their snapshot request, and then wait for the reply. If the event loop saw this alert, it
        would close both directions, and the reply would be lost. The alert may arrive before the connection has its protocol, so
        this method itself recognizes a snapshot connection by its type byte.
        """
        try:
            data = super().read(len, buffer)
        except ssl.SSLZeroReturnError:
            # This side has sent its `close_notify` first. After an error, the event loop would drop the data that it just read.
            return b""
        if not data:
            if self._type_byte == SNAPSHOT:
                raise ssl.SSLWantReadError
        elif self._type_byte is None and buffer is None and self.server_side:
            self._type_byte = data[0]
        return data


class CaCertificate(NamedTuple):
    """CA certificate in DER format.

    Its subject is stored without case and spaces, so that names that OpenSSL treats as equal also compare as equal here.
    """

    subject: frozenset[str]
    certificate: bytes


def list_ca_certificates(pem: str) -> list[CaCertificate]:
    """Return the CAs in a PEM text, as OpenSSL lists them. Raises `ssl.SSLError`."""

    def fold(name: Any) -> frozenset[str]:
        return frozenset("".join(value.lower().split()) for part in name for _, value in part)

    context = create_context(ssl.SSLContext)
    load_cas(context, pem)
    loaded = zip(context.get_ca_certs(), context.get_ca_certs(binary_form=True), strict=True)
    return [CaCertificate(fold(fields["subject"]), certificate) for fields, certificate in loaded]


class AlertingContext(ssl.SSLContext):
    """TLS context whose peers learn why a handshake has failed."""

    sslobject_class = _AlertingSession
    added_ca_certificates: frozenset[bytes] = frozenset()
    """Certificates in DER that this context trusts only because of `add_ca_certificates`."""
    intermediates: Sequence[CaCertificate] = ()
    """CAs in the verified chain of this agent's certificate. It ends at a CA of the files, so these add no trust to that one."""
    allowed_common_names: Sequence[str] = ()
    allowed_hosts: Sequence[str] = ()

    def find_name_refusal(self, session: ssl.SSLObject) -> TlsFailure | None:
        """Return why the peer's certificate fails the check of `allowed_common_names` or `allowed_hosts`, or None if it passes.

        Source: etcd's options for allowed common names and host names.
        """
        if not (self.allowed_common_names or self.allowed_hosts):
            return None
        certificate: Any = session.getpeercert() or {}
        common_name = dict(field for part in certificate.get("subject", ()) for field in part).get("commonName", "")
        if self.allowed_common_names and common_name not in self.allowed_common_names:
            reason = f"the peer's certificate has the common name {common_name!r:.80}, which is not allowed"
            return TlsFailure(reason, "peer_cert_allowed_cn")
        names = certificate.get("subjectAltName", ())
        if self.allowed_hosts and not any(_is_name_of(host, *name) for host in self.allowed_hosts for name in names):
            return TlsFailure("the peer's certificate is valid for no allowed host", "peer_cert_allowed_hostname")
        return None

    def add_ca_certificates(self, ca_certificates: str) -> None:
        """Trust the CAs in a PEM text, and remember which of them are new. Raises `ssl.SSLError`."""
        # Only what OpenSSL lists is loaded, so that no certificate is trusted without being remembered in the same encoding.
        known = self.get_ca_certs(binary_form=True)
        for subject, certificate in list_ca_certificates(ca_certificates):
            if certificate in known:
                continue
            # OpenSSL takes the first loaded issuer with a matching name, before those that the peer sends. So a copy of an
            # intermediate's name would lock out the other servers. If always loaded, it would hide its successor.
            for intermediate in self.intermediates:
                if intermediate.subject == subject:
                    load_cas(self, ssl.DER_cert_to_PEM_cert(intermediate.certificate))
            # The servers' own issuer may also be the mesh CA.
            if (subject, certificate) not in self.intermediates:
                self.added_ca_certificates |= {certificate}
                load_cas(self, ssl.DER_cert_to_PEM_cert(certificate))

    def wrap_bio(self, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, *arguments: Any, **options: Any) -> ssl.SSLObject:
        session = super().wrap_bio(incoming, outgoing, *arguments, **options)
        assert isinstance(session, _AlertingSession)
        session.attach(outgoing)
        return session


def _is_name_of(host: str, kind: str, name: object) -> bool:
    """Return whether an alternative name of a certificate covers `host`. A wildcard stands for the first label (RFC 6125)."""
    try:
        address = ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        host = host.lower().removesuffix(".")
        return kind == "DNS" and str(name).lower() in (host, f"*.{host.partition('.')[2]}")
    # An invalid address in a certificate appears as a text in angle brackets.
    return kind == "IP Address" and not str(name).startswith("<") and ipaddress.ip_address(str(name).strip()) == address


def is_from_added_ca(session: ssl.SSLObject) -> bool:
    """Return whether the peer's certificate may have been accepted only because of `AlertingContext.add_ca_certificates`.

    This compares the last certificate of the verified chain, and not the issuer's name, which any CA could copy. A resumed
    session has no chain, so the result is True if any CAs were added. That does not affect agents, because they never
    resume sessions.
    """
    context = session.context
    if not (isinstance(context, AlertingContext) and context.added_ca_certificates):
        return False
    chain = session.get_verified_chain()
    return not chain or chain[-1] in context.added_ca_certificates


async def accept_tls(sock: socket.socket, create: Callable[[], asyncio.BaseProtocol], context: ssl.SSLContext) -> None:
    """Complete the handshake of a new connection, and attach the protocol. Raises `HandshakeRefused` and `OSError`."""
    _handshaking.set(sock)
    try:
        await asyncio.get_running_loop().connect_accepted_socket(create, sock, ssl=context)
    except ssl.SSLError as error:
        raise HandshakeRefused(*describe_tls_error(error, verified_by="verify_incoming")) from None
    except ConnectionResetError:
        # Not every peer sends an alert.
        raise ConnectionResetError("closed by the peer, which may not trust this agent's certificate; read its log") from None


async def connect_tls(sock: socket.socket, protocol: asyncio.BaseProtocol, context: ssl.SSLContext, name: str) -> None:
    """Complete the handshake with the server `name`, and attach the protocol. Raises `OSError`, such as `ssl.SSLError`."""
    token = _handshaking.set(sock)
    try:
        await asyncio.get_running_loop().create_connection(lambda: protocol, sock=sock, ssl=context, server_hostname=name)
    except asyncio.CancelledError:
        # If the handshake has just ended, uvloop may have closed the socket without telling its TLS layer, which would read it.
        if transport := getattr(protocol, "transport", None):
            transport.abort()
        raise
    finally:
        _handshaking.reset(token)


def describe_tls_error(error: ssl.SSLError, *, verified_by: str, expected_name: str = "") -> TlsFailure:
    """Describe an error of a TLS connection.

    `verified_by` is the option that makes this agent verify the peer's certificate. `expected_name` is the name that it must
    contain.
    """
    if isinstance(error, _NameRefused):
        return error.failure
    if isinstance(error, ssl.SSLCertVerificationError):
        return _describe_refused_certificate(error, verified_by, expected_name)
    reason = error.reason or ""
    if reason == "PEER_DID_NOT_RETURN_A_CERTIFICATE":
        return TlsFailure("the peer has no certificate", verified_by)
    return _REASONS.get(reason) or TlsFailure(reason.lower().replace("_", " ") or str(error), verified_by)


def _describe_refused_certificate(error: ssl.SSLCertVerificationError, verified_by: str, expected_name: str) -> TlsFailure:
    code = error.verify_code
    if code == _X509_EXPIRED:
        return TlsFailure("the peer's certificate has expired", verified_by)
    if code == _X509_NOT_YET_VALID:
        return TlsFailure("the peer's certificate is not valid yet, check the clocks of both machines", verified_by)
    if code in _X509_UNKNOWN_CA:
        return UNKNOWN_CA
    if code in _X509_WRONG_NAME:
        return TlsFailure(f"the peer's certificate does not contain the name {expected_name}", "verify_server_hostname")
    return TlsFailure(f"the peer's certificate is invalid: {error.verify_message}", verified_by)
