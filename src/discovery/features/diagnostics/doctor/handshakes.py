"""Check of the TLS handshakes between agents. They can fail although each certificate is valid, and gossip works."""

from typing import Final

from discovery.cli.client import RequestError
from discovery.transport.tls_handshake import FAILED_HANDSHAKE

from .findings import Finding, Findings, Level
from .target import Target

_ACTION: Final = (
    "Give both agents certificates of the same authority, and that authority in ca_file. "
    'See "Failed connections" in docs/certificates.md.'
)


def check_handshakes(target: Target) -> Findings:
    if not target.is_responding:
        return
    names = {member["Addr"]: member["Name"] for member in target.members}
    for host, text in target.description.get("Stats", {}).get("tls_failures", {}).items():
        yield Finding(Level.ERROR, f"The agent {names.get(host, f'at {host}')} cannot use this server: {text}.", _ACTION)
    if target.is_server:
        return
    try:
        # This request needs no token, which a client could not confirm without a server.
        target.client.get("/v1/status/leader")
    except RequestError as error:
        # The check of Raft reports other errors.
        if found := FAILED_HANDSHAKE.search(str(error)):
            yield Finding(Level.ERROR, f"The agent cannot use the servers: {found[0]}.", _ACTION)
