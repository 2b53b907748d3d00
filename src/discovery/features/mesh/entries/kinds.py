"""Record type of each kind of config entry."""

from typing import Final

from . import api_gateway, cluster, defaults, gateways, intentions, jwt_provider, routing, tls
from .base import ConfigEntry

KINDS: Final[dict[str, type[ConfigEntry]]] = {
    "service-defaults": defaults.ServiceDefaults,
    "proxy-defaults": defaults.ProxyDefaults,
    "service-router": routing.ServiceRouter,
    "service-splitter": routing.ServiceSplitter,
    "service-resolver": routing.ServiceResolver,
    "ingress-gateway": gateways.IngressGateway,
    "terminating-gateway": gateways.TerminatingGateway,
    "service-intentions": intentions.ServiceIntentions,
    "mesh": cluster.Mesh,
    "exported-services": cluster.ExportedServices,
    "sameness-group": cluster.SamenessGroup,
    "control-plane-request-limit": cluster.ControlPlaneRequestLimit,
    "rate-limit": cluster.GlobalRateLimit,
    "api-gateway": api_gateway.APIGateway,
    "http-route": api_gateway.HTTPRoute,
    "tcp-route": api_gateway.TCPRoute,
    "inline-certificate": tls.InlineCertificate,
    "file-system-certificate": tls.FileSystemCertificate,
    "jwt-provider": jwt_provider.JWTProvider,
}
