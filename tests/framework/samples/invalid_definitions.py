"""Invalid definitions of services and checks, each with its error message."""

from discovery.model.definitions import CheckSpec, ServiceSpec
from discovery.model.records import Connect, Proxy, Weights
from discovery.syntax.duration import Duration

SECOND = Duration.from_seconds(1)
META = "Invalid Service Meta: Couldn't load metadata pair "
INVALID_SERVICES = [
    (ServiceSpec(id="x"), "Missing service name"),
    (ServiceSpec(name="x", address="0.0.0.0"), "Invalid service address"),
    (ServiceSpec(name="x", address="::"), "Invalid service address"),
    (ServiceSpec(name="x", weights=Weights(0, 1)), "Invalid Weights: Passing must be greater than 0"),
    (ServiceSpec(name="x", weights=Weights(1, -1)), "Invalid Weights: Warning must be greater or equal than 0"),
    (ServiceSpec(name="x", weights=Weights(70000, 1)), "Invalid Weights: DNS Weight must be between 0 and 65535"),
    (ServiceSpec(name="x", meta={"": "1"}), META + "('', '1'): Key cannot be blank"),
    (ServiceSpec(name="x", meta={"a b": "v"}), META + "('a b', 'v'): Key contains invalid characters"),
    (
        ServiceSpec(name="x", meta={"consul-x": "1"}),
        META + "('consul-x', '1'): Key prefix 'consul-' is reserved for internal use",
    ),
    (ServiceSpec(name="x", meta={"k" * 129: "v"}), META + f"('{'k' * 129}', 'v'): Key is too long (limit: 128 characters)"),
    (ServiceSpec(name="x", meta={"k": "v" * 513}), META + f"('k', '{'v' * 513}'): Value is too long (limit: 512 characters)"),
    (
        ServiceSpec(name="x", meta={f"k{i}": "v" for i in range(65)}),
        "Invalid Service Meta: Node metadata cannot contain more than 64 key/value pairs",
    ),
    (
        ServiceSpec(name="x", kind="connect-proxy"),
        "2 errors occurred:\n\t* Proxy.DestinationServiceName must be non-empty for Connect proxy services\n"
        "\t* Port must be set for a Connect proxy\n\n",
    ),
    (
        ServiceSpec(name="x", kind="mesh-gateway", port=1, proxy=Proxy(destination_service_name="a")),
        "1 error occurred:\n\t* The Proxy.DestinationServiceName configuration is invalid for a mesh-gateway\n\n",
    ),
    (
        ServiceSpec(
            name="x", kind="connect-proxy", port=1, proxy=Proxy(destination_service_name="a"), connect=Connect(native=True)
        ),
        "1 error occurred:\n\t* A Proxy cannot also be Connect Native, only typical services\n\n",
    ),
]
INVALID_CHECKS = [
    (CheckSpec(notes="hi"), "TTL must be > 0 for TTL checks"),
    (CheckSpec(interval=SECOND), "TTL must be > 0 for TTL checks"),
    (CheckSpec(ttl=Duration(-5)), "TTL must be > 0 for TTL checks"),
    (CheckSpec(http="http://a/"), "Interval must be > 0 for Script, HTTP, H2PING, TCP, UDP or OSService checks"),
    (CheckSpec(alias_service="web", tcp="a:1", interval=SECOND), "Interval cannot be set for Alias checks"),
    (CheckSpec(grpc="a:1"), "Interval must be > 0 for Script, HTTP, H2PING, TCP, UDP or OSService checks"),
    (CheckSpec(args=["true"]), "Interval must be > 0 for Script, HTTP, H2PING, TCP, UDP or OSService checks"),
    (CheckSpec(http="http://a/", ttl=SECOND, interval=SECOND), "Interval and TTL cannot both be specified"),
    (CheckSpec(ttl=SECOND, output_max_size=-1), "MaxOutputMaxSize must be positive"),
]
