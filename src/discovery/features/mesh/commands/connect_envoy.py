"""`connect envoy`: Envoy as a sidecar or a gateway."""

import json
import os
import re
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from importlib.util import find_spec
from typing import Final, NoReturn
from urllib.parse import urlsplit

import msgspec

from discovery.api_client.client import Client, StatusError
from discovery.base.extras import format_install_command
from discovery.base.identifiers import join_host_port
from discovery.cli.action import Action
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import AGENT_FLAGS, NAMESPACE, PARTITION, resolve_tls_files
from discovery.cli.errors import CommandError, format_file_error
from discovery.cli.flags import ARGUMENTS, Arguments, Flag, FlagType, unavailable_flags
from discovery.config.address_templates.expand import expand_addresses
from discovery.config.address_templates.interfaces import list_interfaces
from discovery.features.mesh.envoy.access_logs import build_access_log, build_file_log
from discovery.features.mesh.envoy.bootstrap import Bootstrap, build_bootstrap, parse_address, split_address
from discovery.features.mesh.envoy.inputs import INGRESS, MESH_GATEWAY
from discovery.features.mesh.envoy.tls import build_tls_socket
from discovery.features.mesh.envoy.values import ALL_ADDRESSES, LOOPBACK, Json, is_ip_address
from discovery.features.mesh.support import find_kind_refusal, find_refusals
from discovery.model.mesh.central_merge import list_entry_names, merge_defaults
from discovery.model.mesh.service_kinds import GATEWAYS
from discovery.model.records import AccessLogs, NodeService, Proxy
from discovery.syntax.field_names import get_key
from discovery.syntax.pem import extract_blocks
from discovery.tls_contexts import create_context, load_cas, select_ca_files
from discovery.validation.unsupported_fields import BOOTSTRAP_KEYS

from .sidecars import find_sidecar_id

_GRPC_PORT: Final = 8502
_OLDEST_ENVOY: Final = "1.37"
"""Oldest supported release of Envoy. It is the first that can disable paths of its admin interface."""
_HOT_RESTART_OPTIONS: Final = ("--restart-epoch", "--base-id", "--use-dynamic-base-id", "--disable-hot-restart")


def _run(args: Arguments) -> None:
    _validate_flags(args)
    if find_spec("xds") is None:
        raise CommandError(f"Envoy needs packages that are not installed. Install them with: {format_install_command('mesh')}")
    program = "" if args.flag("bootstrap") else _find_envoy(args.text("envoy-binary"))
    try:
        _check_version(_read_version(program) if program else args.text("envoy-version"))
        with error_context("Error querying the agent"):
            inputs = _read_inputs(args, create_client(args))
            bootstrap = json.dumps(build_bootstrap(inputs), indent=2)
        if program:
            _execute(program, bootstrap, args.positional, inputs.environment)
    except ValueError as error:
        raise CommandError(f"Error preparing configuration: {error}") from None
    except OSError as error:
        raise CommandError(f"Error starting Envoy: {format_file_error('open', error)}") from None
    print(bootstrap)


def _get_gateway_kind(args: Arguments) -> str:
    gateway = "mesh" if args.flag("mesh-gateway") else args.text("gateway")
    return gateway and f"{gateway}-gateway"


def _validate_flags(args: Arguments) -> None:
    gateway = _get_gateway_kind(args)
    if gateway not in ("", *GATEWAYS):
        raise CommandError("Gateway must be one of: api, terminating, mesh, or ingress")
    if args.flag("register") and not gateway:
        raise CommandError("Auto-Registration can only be used for gateways")
    if gateway and args.text("sidecar-for"):
        raise CommandError("Only one of -gateway or -sidecar-for may be provided")
    # Orchestrators pass these flags in every mode, so they are not rejected.
    unused = {flag.name for flag in _FLAGS_WITHOUT_EFFECT}
    unused |= set() if args.flag("register") else {"address", "wan-address", "bind-address", "deregister-after-critical"}
    unused.add("envoy-binary" if args.flag("bootstrap") else "envoy-version")
    for name in sorted(args.explicit & unused):
        print(f"Warning: -{name} has no effect", file=sys.stderr)


def _read_inputs(args: Arguments, client: Client) -> Bootstrap:
    options = read_agent_options(client)
    grpc = find_grpc_address(args, client, lambda: options)
    agent_tls = _build_agent_tls(args, client, grpc)
    admin_address = parse_address(args.text("admin-bind"))
    registration = client.get(f"/v1/agent/service/{_find_proxy_id(args, client)}").json()
    service = msgspec.convert(registration, NodeService)
    proxy = _read_proxy(args, client, service)
    return Bootstrap(
        proxy_id=service.id,
        service=service.proxy.destination_service_name or service.service,
        datacenter=registration.get("Datacenter") or options.get("Datacenter", ""),
        token=client.endpoint.token,
        agent_address=parse_address(grpc),
        agent_tls=agent_tls,
        admin_address=admin_address,
        admin_logs=[build_file_log(args.text("admin-access-log-path")), *_build_admin_logs(args, proxy.access_logs)],
        prometheus_path=args.text("prometheus-scrape-path"),
        config=_build_config(args, service, proxy),
        environment=_select_environment(client.endpoint.token),
    )


def _build_admin_logs(args: Arguments, settings: AccessLogs | None) -> list[Json]:
    """Return the log that `AccessLogs` requests, unless Envoy would refuse to start with it."""
    if settings is None or not settings.enabled:
        return []
    try:
        log = build_access_log(settings)
        if not args.flag("bootstrap"):
            # Envoy opens its standard streams by their paths too, which fails for a socket, such as that of the journal.
            path = settings.path if settings.type == "file" else f"/dev/{settings.type or 'stdout'}"
            os.close(os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NONBLOCK, 0o644))
    except (ValueError, OSError) as error:
        print(f"Warning: Envoy will write no access logs, correct AccessLogs: {error}", file=sys.stderr)
        return []
    return [log]


def _select_environment(token: str) -> dict[str, str]:
    """Return the environment for Envoy, without the credentials for the agent.

    Envoy's configuration can copy environment variables into requests, which would reveal them.
    """
    return {
        name: value for name, value in os.environ.items() if not name.startswith("CONSUL_") and not (token and value == token)
    }


# --- Registration -----------------------------------------------------------------------------------------------------


def _find_proxy_id(args: Arguments, client: Client) -> str:
    proxy_id = args.text("proxy-id")
    service_id = args.text("sidecar-for")
    if not (proxy_id or service_id):
        proxy_id = os.environ.get("CONNECT_PROXY_ID", "")
        service_id = os.environ.get("CONNECT_SIDECAR_FOR", "")
    if args.flag("register"):
        return _register_gateway(args, client, proxy_id)
    if kind := _get_gateway_kind(args):
        return proxy_id or _find_gateway_id(client, kind, args.text("service"))
    if not (proxy_id or service_id):
        raise CommandError("No proxy ID specified. One of -proxy-id, -sidecar-for, or -gateway is required")
    return proxy_id or find_sidecar_id(client, service_id)


def _find_gateway_id(client: Client, kind: str, name: str) -> str:
    services = client.get("/v1/agent/services").json().values()
    found = [service["ID"] for service in services if service.get("Kind") == kind and name in ("", service["Service"])]
    if len(found) != 1:
        raise CommandError(
            f"The agent has {len(found)} matching services of the kind {kind}, expected one. Pass -register or -proxy-id."
        )
    return str(found[0])


def _register_gateway(args: Arguments, client: Client, proxy_id: str) -> str:
    """Register a gateway, and return its ID."""
    kind = _get_gateway_kind(args)
    name = args.text("service") or kind
    host, port = _resolve_gateway_address(args.text("address"))
    check = {"Name": f"{kind} listening", "TCP": join_host_port(host or LOOPBACK, port), "Interval": "10s"}
    check["DeregisterCriticalServiceAfter"] = args.text("deregister-after-critical")
    service: Json = {"Kind": kind, "ID": proxy_id or name, "Name": name, "Address": host, "Port": port, "Check": check}
    service["TaggedAddresses"] = {"lan": {"Address": host, "Port": port}} if host else {}
    config: Json = {}
    if args.text("wan-address"):
        wan_host, wan_port = _resolve_gateway_address(args.text("wan-address"), allows_name=True)
        service["TaggedAddresses"]["wan"] = {"Address": wan_host, "Port": wan_port}
        # Behind a load balancer or NAT, the WAN address belongs to another machine.
        if kind == MESH_GATEWAY and (host or wan_port != port) and _is_own_address(wan_host):
            config = {"envoy_gateway_no_default_bind": bool(host), "envoy_gateway_bind_tagged_addresses": True}
    if binds := {label: _resolve_gateway_address(text) for label, text in args.pairs("bind-address").items()}:
        addresses = {label: {"Address": each or ALL_ADDRESSES, "Port": port} for label, (each, port) in binds.items()}
        config = {"envoy_gateway_no_default_bind": True, "envoy_gateway_bind_addresses": addresses}
    if config:
        service["Proxy"] = {"Config": config}
    client.put("/v1/agent/service/register", service)
    print(f"Registered service: {name}", file=sys.stderr)
    return proxy_id or name


def _resolve_gateway_address(text: str, *, allows_name: bool = False) -> tuple[str, int]:
    host, port = split_address(expand_addresses(text, list_interfaces), "")
    if host and not allows_name and not is_ip_address(host):
        raise ValueError(f"the address {text!r} is not an IP address with a port")
    return "" if host == ALL_ADDRESSES else host, port


def _is_own_address(host: str) -> bool:
    if not is_ip_address(host):
        return False
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
            probe.bind((host, 0))
    except OSError:
        return False
    return True


def _read_proxy(args: Arguments, client: Client, service: NodeService) -> Proxy:
    """Return the settings of a proxy with the central configuration. Reject a proxy that is not supported."""
    if refusal := find_kind_refusal(service.kind):
        raise CommandError(f"Cannot run Envoy for {service.id}: {refusal}")
    proxy = service.proxy
    if not args.flag("no-central-config"):
        try:
            proxy = read_merged_proxy(client, service)
        except StatusError as error:
            print(f"Warning: config entries not read, their settings for metrics may be missing: {error}", file=sys.stderr)
    if refusals := sorted(set(find_refusals(proxy, {}))):
        raise CommandError(f"Cannot run Envoy for {service.id}: {'; '.join(refusals)}")
    return proxy


def _build_config(args: Arguments, service: NodeService, proxy: Proxy) -> Json:
    """Return the keys of `Proxy.Config` for the bootstrap in their usual spelling, with the flags."""
    config = {name: value for name in BOOTSTRAP_KEYS if (value := get_key(proxy.config or {}, name)) is not None}
    if port := args.number("envoy-ready-bind-port"):
        config["envoy_ready_bind_addr"] = join_host_port(args.text("envoy-ready-bind-address"), port)
    elif service.kind == INGRESS and service.port and args.text("gateway"):
        # The check of the gateway connects to this port.
        config.setdefault("envoy_ready_bind_addr", join_host_port(service.address or LOOPBACK, service.port))
    return config


def read_merged_proxy(client: Client, service: NodeService) -> Proxy:
    """Return the settings of a proxy with the central defaults."""
    return merge_defaults(service, {name: _read_entry(client, *name) for name in list_entry_names(service)})


def _read_entry(client: Client, kind: str, name: str) -> Json:
    """Return a config entry. It is empty if it does not exist, or belongs to an upstream that the token may not read."""
    response = client.get(f"/v1/config/{kind}/{name}", {"stale": True}, accept=(200, 403, 404))
    return dict(response.json()) if response.status == 200 else {}


# --- Connection to the agent ------------------------------------------------------------------------------------------


def read_agent_options(client: Client) -> Json:
    """Return the `DebugConfig` of the agent. It is empty if the token may not read it."""
    agent = client.get("/v1/agent/self", accept=(200, 403))
    return agent.json()["DebugConfig"] if agent.status == 200 else {}


def find_grpc_address(args: Arguments, client: Client, read_options: Callable[[], Json]) -> str:
    """Return the address or URL of a gRPC port that serves xDS. Raises `CommandError` if the agent has none."""
    if address := args.text("grpc-addr") or os.environ.get("CONSUL_GRPC_ADDR"):
        return address
    host = client.endpoint.host or LOOPBACK
    options = read_options()
    if not options:
        print(
            f"Warning: the token does not have agent:read, assuming the gRPC port {_GRPC_PORT}. Set -grpc-addr.", file=sys.stderr
        )
        return join_host_port(host, _GRPC_PORT)
    tls = options.get("TLS", {}).get("GRPC", {})
    has_certificate = tls.get("CertFile") or (tls.get("UseAutoCert") and options.get("AutoEncryptTLS"))
    # Without a certificate, the TLS port serves only cluster peers.
    for scheme, name, serves_xds in (("https", "GRPCTLS", has_certificate), ("http", "GRPC", True)):
        if serves_xds and (urls := options.get(f"{name}Addrs")):
            if urls[0].startswith("unix://"):
                return str(urls[0])
            hosts, http_hosts = ([urlsplit(url).hostname or "" for url in each] for each in (urls, options["HTTPAddrs"]))
            is_shared = {host, ALL_ADDRESSES, "::"}.intersection(hosts) or hosts == http_hosts
            return f"{scheme}://{join_host_port(host if is_shared else hosts[0], options[f'{name}Port'])}"
    if options.get("GRPCTLSAddrs"):
        raise CommandError(
            "The agent's only gRPC port has no certificate, so proxies cannot use it. "
            f"Set tls.grpc.cert_file and key_file, or add ports {{ grpc = {_GRPC_PORT} }}, and restart the agent."
        )
    raise CommandError(f"The agent has no gRPC port. Add ports {{ grpc = {_GRPC_PORT} }} and restart the agent.")


def find_grpc_ca_files(args: Arguments, client: Client, address: str) -> tuple[str, str] | None:
    """Return the file and the directory with the CAs of the gRPC port, which may be empty, or None if it has no TLS.

    An address without a scheme uses TLS if HTTP does, or if it has a CA.
    """
    ca_file = args.text("grpc-ca-file") or os.environ.get("CONSUL_GRPC_CACERT", "")
    ca_path = args.text("grpc-ca-path") or os.environ.get("CONSUL_GRPC_CAPATH", "")
    if not (address.startswith("https://") or ("://" not in address and (client.endpoint.tls or ca_file or ca_path))):
        return None
    files = resolve_tls_files(args)
    return (ca_file, ca_path) if ca_file or ca_path else (files.ca_file, files.ca_path)


def _build_agent_tls(args: Arguments, client: Client, address: str) -> Json | None:
    """Return the transport socket for the gRPC port."""
    if (sources := find_grpc_ca_files(args, client, address)) is None:
        return None
    files = resolve_tls_files(args)
    ca_certificates = _read_ca_certificates(*(sources if any(sources) else (ssl.get_default_verify_paths().cafile or "", "")))
    if not ca_certificates:
        raise CommandError("The gRPC port uses TLS, but no CA is known. Pass -grpc-ca-file.")
    # Without the name, any owner of a certificate from the same CA could receive the token.
    name = files.server_name or split_address(address, LOOPBACK)[0]
    names = [name, "localhost"] if name == LOOPBACK else [name]
    matchers = [{"san_type": "IP_ADDRESS" if is_ip_address(name) else "DNS", "matcher": {"exact": name}} for name in names]
    validation = {"trusted_ca": {"inline_string": ca_certificates}, "match_typed_subject_alt_names": matchers}
    context: Json = {
        "validation_context": validation,
        "alpn_protocols": ["h2"],
        "tls_params": {"tls_maximum_protocol_version": "TLSv1_3"},
    }
    if files.cert and files.key:
        paths = {"certificate_chain": files.cert, "private_key": files.key}
        context["tls_certificates"] = [{field: {"filename": os.path.abspath(path)} for field, path in paths.items()}]
    return build_tls_socket("Upstream", common_tls_context=context)


def _read_ca_certificates(file: str, directory: str) -> str:
    files = select_ca_files(file, directory)
    if directory and not files:
        raise CommandError(f"{directory} holds no certificate in PEM. Pass -grpc-ca-file.")
    for path in files:
        # Envoy's own error would name neither the file nor the cause.
        load_cas(create_context(ssl.SSLContext), path)
    return b"".join(extract_blocks(path.read_bytes(), "CERTIFICATE") for path in files).decode()


# --- Process ----------------------------------------------------------------------------------------------------------


def _find_envoy(program: str) -> str:
    if path := shutil.which(program):
        return path
    raise CommandError(f"Couldn't find envoy binary: {program} is not an executable file. Install Envoy, or pass -envoy-binary.")


def _read_version(program: str) -> str:
    """Return the version in Envoy's output `PROGRAM version: COMMIT/1.40.2/...`. It is empty if a wrapper prints none."""
    result = subprocess.run([program, "--version"], stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    return result.stdout.partition("version: ")[2].partition("/")[2].partition("/")[0]


def _check_version(version: str) -> None:
    """Reject an older Envoy. Its own error would name only an unknown field."""
    found, oldest = ([int(number) for number in re.findall(r"\d+", each)] for each in (version, _OLDEST_ENVOY))
    if found and found < oldest:
        raise CommandError(
            f"Envoy {version} cannot hide the token in its admin interface, expected {_OLDEST_ENVOY} or later. Upgrade Envoy."
        )


def _execute(program: str, bootstrap: str, arguments: Sequence[str], environment: Mapping[str, str]) -> NoReturn:
    """Replace this process by Envoy. The configuration contains the token, so it is passed in a file without a name."""
    # With hot restarts, two proxies on a machine need different base IDs.
    if not any(argument.startswith(_HOT_RESTART_OPTIONS) for argument in arguments):
        arguments = ["--disable-hot-restart", *arguments]
    with tempfile.TemporaryFile("w+") as file:
        file.write(bootstrap)
        file.seek(0)
        os.set_inheritable(file.fileno(), True)
        os.execve(program, [program, "--config-path", f"/dev/fd/{file.fileno()}", *arguments], environment)


GRPC_FLAGS: Final = (
    Flag("grpc-addr", help="Address and port of the agent's gRPC interface, optionally with `http://`, `https://` or `unix://`. "
         "Default: CONSUL_GRPC_ADDR, or the address reported by the agent."),
    Flag("grpc-ca-file", help="File containing trusted CA certificates for gRPC. Default: CONSUL_GRPC_CACERT, or -ca-file."),
    Flag("grpc-ca-path", help="Directory containing trusted CA certificates for gRPC. Default: CONSUL_GRPC_CAPATH, or -ca-path."),
)  # fmt: skip
_FLAGS_WITHOUT_EFFECT: Final = (
    Flag("ignore-envoy-compatibility", FlagType.BOOL, "Has no effect: only versions that cannot work are rejected."),
    Flag("omit-deprecated-tags", FlagType.BOOL, "Has no effect: metrics never have Consul's deprecated tags."),
    Flag("enable-config-gen-logging", FlagType.BOOL, "Has no effect: -bootstrap prints the configuration."),
)

ENVOY: Final = Action(
    "connect envoy [options] [-- ENVOY_OPTIONS]",
    "Runs Envoy as a sidecar or a gateway",
    _run,
    (
        *AGENT_FLAGS,
        NAMESPACE,
        PARTITION,
        *_FLAGS_WITHOUT_EFFECT,
        *unavailable_flags("metrics are served without TLS", "prometheus-ca-file", "prometheus-ca-path", "prometheus-cert-file",
                           "prometheus-key-file"),
        *unavailable_flags("only Envoy's own metrics are served", "prometheus-backend-port"),
        *unavailable_flags("servers federate directly, not through gateways", "expose-servers", type=FlagType.BOOL),
        *unavailable_flags("a proxy must be registered with the local agent", "node-name"),
        Flag("sidecar-for", help="ID of the local service to run the registered sidecar for. Default: CONNECT_SIDECAR_FOR.",
             excludes=("proxy-id",), is_dispensable=True),
        Flag("proxy-id", help="ID of the registered proxy to run. Default: CONNECT_PROXY_ID."),
        Flag("bootstrap", FlagType.BOOL, "Print the configuration, including the token, instead of running Envoy.",
             excludes=(ARGUMENTS,), is_dispensable=True),
        Flag("envoy-binary", help="Name or path of the Envoy binary.", default="envoy"),
        Flag("envoy-version", help=f"Envoy version to generate the -bootstrap output for. Must be at least {_OLDEST_ENVOY}."),
        Flag("admin-bind", help="Address and port of Envoy's admin interface, which is read-only and shows no secrets.",
             default="localhost:19000"),
        Flag("admin-access-log-path", help="Path to the admin interface's access log.", default="/dev/null"),
        *GRPC_FLAGS,
        Flag("no-central-config", FlagType.BOOL, "Build the configuration without reading config entries."),
        Flag("prometheus-scrape-path", help="URL path for metrics on envoy_prometheus_bind_addr.", default="/metrics"),
        Flag("envoy-ready-bind-address", help="Bind address for -envoy-ready-bind-port.", default=LOOPBACK,
             needs=("envoy-ready-bind-port",), is_dispensable=True),
        Flag("envoy-ready-bind-port", FlagType.UINT, "Port on which Envoy serves /ready."),
        Flag("gateway", help="Kind of gateway to run: `api`, `terminating`, `mesh` or `ingress`."),
        Flag("mesh-gateway", FlagType.BOOL, "Legacy alias for -gateway=mesh."),
        Flag("register", FlagType.BOOL, "Register the gateway first."),
        Flag("service", help="Name of the gateway and its config entry. Default with -register: its kind, such as api-gateway.",
             needs=("gateway", "mesh-gateway"), is_dispensable=True),
        Flag("address", help="IP address and port of the gateway. API and ingress gateways use the port only "
             "for their health check.",
             default=":8443"),
        Flag("wan-address", help="Address and port that other datacenters use to reach the gateway."),
        Flag("bind-address", FlagType.PAIRS, "Listener address to use instead of -address, as `name=ip:port`. May be repeated."),
        Flag("deregister-after-critical", help="Time after which a failed gateway is deregistered.", default="6h"),
    ),
    "The token needs service:write on the service, and read access to the upstreams, their sidecars and their nodes.",
 examples=('-sidecar-for=web',),)  # fmt: skip
