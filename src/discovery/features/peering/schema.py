"""Records, log commands and RPC methods of cluster peering.

Each command that a peer causes names the ID of its peering. It does nothing if that peering has ended, so a late message cannot
change a new peering with the same name.
"""

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from discovery.features.mesh.schema import CaSignRequest, IssuedCertificate
from discovery.model.authors import Author
from discovery.model.capabilities import Capability
from discovery.model.commands import Command
from discovery.model.records import CheckServiceNode, HealthCheck, Locality, Node, Record
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import Empty, QueryMeta, QueryOptions, Request
from discovery.model.snapshot_rows import ServiceRow
from discovery.syntax.field_names import always, new_list, null
from discovery.syntax.timestamp import Timestamp

PENDING: Final = "PENDING"
ESTABLISHING: Final = "ESTABLISHING"
ACTIVE: Final = "ACTIVE"
FAILING: Final = "FAILING"
TERMINATED: Final = "TERMINATED"
"""State of a peering that the other side has deleted. Consul also has `DELETING`, but here a deletion is one command."""

EXCHANGE_SECRET_PATH: Final = "/hashicorp.consul.internal.peerstream.PeerStreamService/ExchangeSecret"
STREAM_RESOURCES_PATH: Final = "/hashicorp.consul.internal.peerstream.PeerStreamService/StreamResources"
MAX_MESSAGE_BYTES: Final = 8 * 2**20

SIDECAR_SUFFIX: Final = "-sidecar-proxy"
"""End of the name under which a peer exports its mesh gateways as the proxies of a service."""


# --- Records ----------------------------------------------------------------------------------------------------------


class Remote(Record, frozen=True, kw_only=True):
    """Location of the other cluster, as that cluster reports it."""

    partition: str = always(str)
    datacenter: str = always(str)
    locality: Locality | None = None


class StreamStatus(Record, frozen=True, kw_only=True):
    """Names of the shared services, and the times of the last messages. Only the leader knows the times."""

    imported_services: list[str] | None = always(null)
    exported_services: list[str] | None = always(null)
    last_heartbeat: Timestamp | None = always(null)
    last_receive: Timestamp | None = always(null)
    last_send: Timestamp | None = always(null)


class Peering(Record, frozen=True, kw_only=True):
    """Connection with another cluster. It has no secrets. Only the dialer has the fields from `peer_id` to the addresses."""

    id: str = always(str)
    name: str = always(str)
    meta: dict[str, str] | None = None
    state: str = always(str)
    peer_ca_pems: list[str] | None = msgspec.field(name="PeerCAPems", default=None)
    """Roots of the peer's mesh: those of the token, and later those of its trust bundle."""
    peer_id: str = ""
    """The acceptor's ID of this peering."""
    peer_server_name: str = ""
    peer_server_addresses: list[str] | None = None
    manual_server_addresses: list[str] | None = None
    stream_status: StreamStatus | None = None
    """It is set only in replies."""
    create_index: int = always(int)
    modify_index: int = always(int)
    remote: Remote = always(Remote)
    last_contact: Timestamp | None = None
    """Time of the last message from the peer.

    The stored time lags while the peering is active. Consul does not have this field.
    """
    error: str = ""
    """Reason why the stream is down, or why data of the peer is rejected. Consul does not have this field."""

    @property
    def is_dialer(self) -> bool:
        return bool(self.peer_id)

    @property
    def dial_addresses(self) -> list[str]:
        """Addresses (`host:port`) at which the dialer reaches the acceptor's servers."""
        return self.manual_server_addresses or self.peer_server_addresses or []


class Secrets(msgspec.Struct, frozen=True, gc=False):
    """Secrets of the peering `id`. An empty one does not exist. The dialer has only `active`."""

    id: str
    establishment: str = ""
    """Secret of the latest token, until a dialer has exchanged it."""
    pending: str = ""
    """Stream secret that the dialer has received, but not used yet."""
    active: str = ""

    def __repr__(self) -> str:
        return f"Secrets({self.id!r})"


class TrustBundle(Record, frozen=True, kw_only=True):
    """Trust domain and roots of a peer's mesh."""

    peer_name: str = always(str)
    trust_domain: str = always(str)
    root_pems: list[str] = always(new_list, "RootPEMs")


class ImportedNames(msgspec.Struct, frozen=True, gc=False):
    """Latest list of the services that a peer exports to us."""

    peer_name: str
    names: list[str]


# --- Commands ---------------------------------------------------------------------------------------------------------


class TokenCreation(Command[str], tag=80, frozen=True):
    """Command that stores the secret of a new token at the acceptor. Its result is the ID of the peering.

    `id` and `meta` are used only if the name is new.
    """

    id: str
    name: str
    meta: dict[str, str] | None
    secret: str
    author: Author | None = None


class Establishment(Command[None], tag=81, frozen=True):
    """Command that stores a peering at the dialer. An existing one keeps its ID.

    Without a stream secret, the command only creates a missing peering as pending.
    """

    peering: Peering
    secret: str = ""
    author: Author | None = None


class SecretExchange(Command[bool], tag=82, frozen=True):
    """Command that replaces the secret of the token by a pending stream secret. Its result is false for a wrong secret."""

    id: str
    establishment: str
    pending: str


class SecretPromotion(Command[bool], tag=83, frozen=True):
    """Command that makes the pending stream secret the active one. Its result says whether `secret` is now the active one."""

    id: str
    secret: str


class PeeringEnd(Command[None], tag=84, frozen=True):
    """Command that removes the secrets, the trust bundle and the imports of a peering.

    With `is_deletion` it also removes the peering. Otherwise the peer has ended it, and it stays as terminated.
    """

    id: str
    is_deletion: bool = False
    author: Author | None = None


class ServiceImport(Command[None], tag=85, frozen=True):
    """Command that replaces all instances of one service in a peer's catalog."""

    id: str
    service: str
    instances: list[CheckServiceNode]


class ListImport(Command[None], tag=86, frozen=True):
    """Command that stores the list of a peer's services, and removes all others except the sidecars of listed ones."""

    id: str
    names: list[str]


class TrustBundleImport(Command[None], tag=87, frozen=True):
    """Command that replaces the trust bundle of a peer. It fails if another peer has this trust domain."""

    id: str
    trust_domain: str
    root_pems: list[str]


class AddressImport(Command[None], tag=88, frozen=True):
    """Command that replaces the addresses of the acceptor's servers at the dialer."""

    id: str
    addresses: list[str]


class ContactChange(Command[None], tag=89, frozen=True):
    """Command that makes a peering active or failing, so that all servers know it.

    `last_contact` is in nanoseconds since 1970. If it is 0, or if `remote` is None, the stored value stays.
    """

    id: str
    is_connected: bool
    last_contact: int = 0
    error: str = ""
    remote: Remote | None = None


COMMANDS: Final = (
    TokenCreation, Establishment, SecretExchange, SecretPromotion, PeeringEnd,
    ServiceImport, ListImport, TrustBundleImport, AddressImport, ContactChange,
)  # fmt: skip

SECTIONS: Final[Mapping[int, tuple[str, Any]]] = {
    40: ("peerings", Peering),
    41: ("peering_secrets", Secrets),
    42: ("peer_trust_bundles", TrustBundle),
    43: ("peer_service_names", ImportedNames),
    44: ("peer_nodes", Node),
    45: ("peer_services", ServiceRow),
    46: ("peer_checks", HealthCheck),
}


def needs_space(command: Command[object]) -> bool:
    """Leave out imports, which carry the health of instances. The importer adds no instances while space is low."""
    return isinstance(command, TokenCreation | Establishment)


# --- RPC methods ------------------------------------------------------------------------------------------------------


class TokenRequest(Request, frozen=True, kw_only=True):
    peer_name: str = always(str)
    meta: dict[str, str] | None = None
    server_external_addresses: list[str] | None = None


class TokenReply(Record, frozen=True, kw_only=True):
    peering_token: str = always(str)


class EstablishRequest(Request, frozen=True, kw_only=True):
    peer_name: str = always(str)
    peering_token: str = always(str)
    meta: dict[str, str] | None = None


class DeletionRequest(Request, frozen=True, kw_only=True):
    name: str = always(str)


class PeeringQuery(QueryOptions, frozen=True, kw_only=True):
    """Read of the peering `name`. `Peering.List` returns all peerings for an empty name."""

    name: str = ""


class IndexedPeerings(QueryMeta, frozen=True, kw_only=True):
    peerings: list[Peering] = always(new_list)


class IndexedExports(QueryMeta, frozen=True, kw_only=True):
    services: list[str] = always(new_list)


class ExchangeRequest(Request, frozen=True, kw_only=True):
    """Call `ExchangeSecret` of a dialer, which the server that has received it passes to its leader."""

    peer_id: str = always(str)
    establishment_secret: str = always(str)


PEERING_GENERATE_TOKEN: Final = Method("Peering.GenerateToken", TokenRequest, TokenReply, write=True)
PEERING_ESTABLISH: Final = Method("Peering.Establish", EstablishRequest, Empty, write=True)
PEERING_DELETE: Final = Method("Peering.Delete", DeletionRequest, Empty, write=True)
PEERING_LIST: Final = Method("Peering.List", PeeringQuery, IndexedPeerings)
PEERING_EXPORTS: Final = Method("Peering.Exports", PeeringQuery, IndexedExports)
PEERING_EXCHANGE_SECRET: Final = Method("Peering.ExchangeSecret", ExchangeRequest, str, write=True, servers_only=True)
"""Method that returns a new stream secret, or an empty text if the peering is unknown or the secret is wrong."""
PEERING_SIGN_SERVER: Final = Method("Peering.SignServer", CaSignRequest, IssuedCertificate, write=True, servers_only=True)
"""Method that returns the certificate with which a server accepts peers. Only the key of the signing request is used."""

METHODS: Final = (
    PEERING_GENERATE_TOKEN,
    PEERING_ESTABLISH,
    PEERING_DELETE,
    PEERING_LIST,
    PEERING_EXPORTS,
    PEERING_EXCHANGE_SECRET,
    PEERING_SIGN_SERVER,
)
PEERING: Final = Capability("peering", commands=COMMANDS, methods=METHODS, sections=tuple(name for name, _ in SECTIONS.values()))
