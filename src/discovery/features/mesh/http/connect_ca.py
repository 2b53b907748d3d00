"""`/v1/connect/ca/` and `/v1/agent/connect/ca/`: root certificates, settings of the CA, and certificates of services."""

from typing import Any, Final

import msgspec

from discovery.acl.permissions import SERVICE, Access
from discovery.base.errors import InvalidRequest
from discovery.features.mesh.leaf_certificates import create_leaf_certificates
from discovery.features.mesh.schema import (
    CONNECT_CA_CONFIGURATION_GET,
    CONNECT_CA_CONFIGURATION_SET,
    CONNECT_CA_ROOTS,
    CaConfiguration,
    CaConfigurationRequest,
    CaRoot,
    CaRoots,
    IssuedCertificate,
)
from discovery.http.endpoints.access import anyone, handler_decides, server_decides
from discovery.http.openapi.operation import COMMON, READ, documented
from discovery.http.request.context import RequestContext
from discovery.http.request.json_body import Decoder
from discovery.http.response.reply import Reply
from discovery.http.routes import Route
from discovery.model.records import Record
from discovery.model.rpc.requests import DCSpecificRequest
from discovery.reads.read_cache import CachedReply
from discovery.syntax.field_names import always, null

_PEM_CHAIN: Final = b"Content-Type: application/pem-certificate-chain\r\n"


class Roots(Record, frozen=True, kw_only=True):
    """Root certificates that clients must trust."""

    active_root_id: str = always(str)
    trust_domain: str = always(str)
    roots: list[CaRoot] | None = always(null)


class Configuration(Record, frozen=True, kw_only=True):
    """New settings of the CA."""

    provider: str = always(str)
    config: dict[str, Any] | None = always(null)
    state: dict[str, str] | None = always(null)
    force_without_cross_signing: bool = always(bool)
    create_index: int = always(int)
    modify_index: int = always(int)


_configuration_body: Final = Decoder(Configuration)


@documented("Lists the CA root certificates. Add `?pem=true` for PEM format.", params=(*READ, "pem"), reply=Roots)
async def list_roots(context: RequestContext) -> Reply:
    reply = await context.call(CONNECT_CA_ROOTS, DCSpecificRequest(**context.query_options()))
    if "pem" in context.params:
        chain = "".join(root.root_cert + "".join(root.intermediate_certs or ()) for root in reply.roots or ())
        return Reply(200, chain.encode(), _PEM_CHAIN)
    return await _reply_with_roots(context, reply)


@documented("Lists the CA root certificates from the agent's cache.", params=READ, reply=Roots)
async def list_cached_roots(context: RequestContext) -> Reply:
    """Return the roots without checking the token, because they are public. So all requests share one cached reply."""
    cached = await context.wait_for_servers(
        context.api.cache.get_refreshed(CONNECT_CA_ROOTS, DCSpecificRequest(**{**context.query_options(), "token": ""}))
    )
    return await _reply_with_roots(context, cached.reply, headers=cached.headers())


async def _reply_with_roots(context: RequestContext, reply: CaRoots, *, headers: bytes = b"") -> Reply:
    roots = [msgspec.structs.replace(root, rotated_out_at=None) for root in reply.roots or ()]
    body = Roots(active_root_id=reply.active_root_id, trust_domain=reply.trust_domain, roots=roots)
    return await context.query_reply(body, reply, headers=headers)


@documented("Reads the CA configuration, without the private key.", params=COMMON, reply=CaConfiguration)
async def read_configuration(context: RequestContext) -> Reply:
    reply = await context.call(CONNECT_CA_CONFIGURATION_GET, DCSpecificRequest(**context.request_fields()))
    return context.json_reply(msgspec.structs.replace(reply, cluster_id=""))


@documented(
    "Updates the CA configuration. Changing the private key rotates the root certificate.", params=COMMON, body=Configuration
)
async def update_configuration(context: RequestContext) -> Reply:
    body = await context.decode_body(_configuration_body, "Request decode failed: ")
    if body.state:
        raise InvalidRequest("Provider State is read-only. It must be omitted or identical to the current value")
    configuration = CaConfiguration(
        provider=body.provider, config=body.config, force_without_cross_signing=body.force_without_cross_signing
    )
    await context.call(CONNECT_CA_CONFIGURATION_SET, CaConfigurationRequest(config=configuration, **context.request_fields()))
    return Reply()


@documented(
    "Returns a service's leaf certificate and private key, generating them if needed.",
    subpath="{service}",
    params=READ,
    reply=IssuedCertificate,
)
async def read_leaf(context: RequestContext) -> Reply:
    options = DCSpecificRequest(**context.query_options())
    service = context.subpath
    if not service:
        raise InvalidRequest("URI must be either service or agent")
    (await context.identify()).require(SERVICE, Access.WRITE, service)
    cached = await context.api.share(create_leaf_certificates).get(
        service,
        context.token,
        min_index=options.min_query_index,
        wait_seconds=context.api.options.wait_seconds(options.max_query_time),
    )
    # The token may have been revoked while the request waited.
    (await context.identify()).require(SERVICE, Access.WRITE, service)
    certificate: IssuedCertificate = cached.reply
    if not options.min_query_index:
        # Consul reports a miss for every read that does not block.
        cached = CachedReply(certificate, None)
    headers = b"X-Consul-Index: %d\r\n" % certificate.modify_index + cached.headers()
    return context.json_reply(certificate, headers=headers)


ROUTES: Final = (
    Route("/v1/connect/ca/roots", {"GET": list_roots}, server_decides, meta_on_error=True),
    Route("/v1/connect/ca/configuration", {"GET": read_configuration, "PUT": update_configuration}, server_decides),
    Route("/v1/agent/connect/ca/roots", {"GET": list_cached_roots}, anyone),
    Route("/v1/agent/connect/ca/leaf/", {"GET": read_leaf}, handler_decides, literal_names=None),
)
