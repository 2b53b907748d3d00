"""Example data: a shop in a service mesh, in which three services with sidecars have failed."""

from typing import Any

from tests.framework.agents import Agent

from .example import TIMEOUT_OUTPUT, instance, register

PROXY_OUTPUT = "dial tcp 10.4.1.12:21000: connect: connection refused"
_UPSTREAMS = {
    "storefront": ["checkout", "cart"],
    "checkout": ["payments", "cart"],
    "cart": [],
    "coupons": ["payments"],
    "payments": ["ledger", "fraud-check", "bank-api", "audit-log"],
    "payments-legacy": [],
    "ledger": [],
    "fraud-check": [],
    "audit-log": [],
}
_FAILURES = {
    ("payments", 3): TIMEOUT_OUTPUT,
    ("ledger", 2): "HTTP GET http://127.0.0.1:8080/health: 503 Service Unavailable Output: no connection to ledger-db",
    **{("fraud-check", number): "Model file is missing" for number in (1, 2, 3)},
}
_ROUTING = [
    {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}},
    {
        "Kind": "service-resolver",
        "Name": "payments",
        "DefaultSubset": "stable",
        "ConnectTimeout": "5s",
        "Subsets": {
            "stable": {"Filter": 'Service.Meta.version == "4.18.0"'},
            "canary": {"Filter": 'Service.Meta.version == "4.19.0"'},
        },
        "Failover": {"stable": {"Service": "payments-legacy"}},
    },
    {
        "Kind": "service-splitter",
        "Name": "payments",
        "Splits": [{"Weight": 90, "ServiceSubset": "stable"}, {"Weight": 10, "ServiceSubset": "canary"}],
    },
    {
        "Kind": "service-router",
        "Name": "payments",
        "Routes": [
            {"Match": {"HTTP": {"PathPrefix": "/v1/"}}, "Destination": {"Service": "payments-legacy", "NumRetries": 2}},
            {"Match": {"HTTP": {"Header": [{"Name": "x-canary", "Exact": "1"}]}}, "Destination": {"ServiceSubset": "canary"}},
        ],
    },
]
_GATEWAYS: list[dict[str, Any]] = [
    {
        "Kind": "ingress-gateway",
        "Name": "edge",
        "Listeners": [{"Port": 8443, "Protocol": "http", "Services": [{"Name": "storefront"}, {"Name": "payments"}]}],
    },
    {"Kind": "terminating-gateway", "Name": "egress", "Services": [{"Name": "bank-api"}]},
]
_WEBHOOKS = [
    {"Action": "allow", "HTTP": {"PathPrefix": "/webhooks/", "Methods": ["POST"]}},
    {"Action": "deny", "HTTP": {"PathPrefix": "/"}},
]
_INTENTIONS = {
    "payments": [
        {"Name": "checkout", "Action": "allow"},
        {"Name": "edge", "Permissions": _WEBHOOKS},
        {"Name": "refunds", "Action": "allow"},
        {"Name": "*", "Action": "deny"},
    ],
    "ledger": [{"Name": "payments", "Action": "allow"}],
    "audit-log": [{"Name": "payments", "Action": "deny", "Description": "Until the new format is approved"}],
}


def sidecar(registration: dict[str, Any], *upstreams: str, status: str = "passing", **proxy: Any) -> dict[str, Any]:
    """Return the registration of the sidecar for a result of `instance`. `status` is that of the check of its listener."""
    service, (check,) = registration["Service"], registration["Checks"]
    proxy_id = f"{service['ID']}-sidecar-proxy"
    listener = {"Name": "Connect Sidecar Listening", "Status": status, "Output": "" if status == "passing" else PROXY_OUTPUT}
    alias = {"Name": f"Connect Sidecar Aliasing {service['ID']}", "Status": check["Status"], "Output": check["Output"]}
    settings = {
        "DestinationServiceName": service["Service"],
        "DestinationServiceID": service["ID"],
        "LocalServicePort": service["Port"],
        "Upstreams": [{"DestinationName": name, "LocalBindPort": 9001 + place} for place, name in enumerate(upstreams)],
    }
    return registration | {
        "Service": {
            "Kind": "connect-proxy",
            "ID": proxy_id,
            "Service": f"{service['Service']}-sidecar-proxy",
            "Port": 21000,
            "Meta": service["Meta"],
            "Proxy": settings | proxy,
        },
        "Checks": [
            {"CheckID": f"service:{proxy_id}:1", "ServiceID": proxy_id, "Type": "tcp", **listener},
            {"CheckID": f"service:{proxy_id}:2", "ServiceID": proxy_id, "Type": "alias", **alias},
        ],
    }


def fill_mesh(agent: Agent) -> None:
    """Register services with sidecars, gateways, routing and intentions.

    `payments`, `ledger` and `fraud-check` have critical instances. `cart-2` passes, but its sidecar is critical.
    `coupons` may not call `payments`, and `payments` may not call `audit-log`.
    """
    registrations = [instance("bank-api")]
    for name, upstreams in _UPSTREAMS.items():
        for number in (1, 2, 3):
            output = _FAILURES.get((name, number), "")
            own = instance(name, number, "critical" if output else "passing", output)
            if (name, number) == ("payments", 1):
                own["Service"]["Meta"] = {"version": "4.19.0"}
            registrations += [own, sidecar(own, *upstreams, status="critical" if (name, number) == ("cart", 2) else "passing")]
    for entry in _GATEWAYS:
        gateway = instance(entry["Name"])
        gateway["Service"]["Kind"] = entry["Kind"]
        registrations.append(gateway)
    register(agent, *registrations)
    intentions = [{"Kind": "service-intentions", "Name": name, "Sources": sources} for name, sources in _INTENTIONS.items()]
    for body in (*_ROUTING, *_GATEWAYS, *intentions):
        agent.http("PUT", "/v1/config", body)
