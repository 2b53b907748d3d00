"""`connect proxy`: the built-in proxy of the service mesh."""

import logging
import os
from contextlib import closing
from typing import Final
from urllib.parse import quote

from discovery.api_client.client import Client
from discovery.cli.action import Action
from discovery.cli.client import create_client, error_context
from discovery.cli.endpoint import SERVER_FLAGS
from discovery.cli.errors import CommandError
from discovery.cli.flags import Arguments, Flag, FlagType
from discovery.features.mesh.proxy.process import Proxy
from discovery.features.mesh.proxy.registration import Registration
from discovery.features.mesh.proxy.settings import (
    ANY_HOST,
    LOOPBACK,
    Inbound,
    Settings,
    parse_address,
    parse_registration,
    parse_upstream,
)
from discovery.model.read_purposes import UPSTREAM
from discovery.telemetry import LogOptions, Logs, fields

from .sidecars import find_sidecar_id

_log = logging.getLogger("discovery.cli")

_TIMEOUT_SECONDS: Final = 15.0
_UNUSED_FLAGS: Final = ("pprof-addr", "datacenter", "stale", "namespace", "partition")
_SETTING_FLAGS: Final = frozenset({"service", "service-addr", "listen", "upstream", "register", "register-id"})
"""Flags that describe a proxy without a registration. A registered proxy takes these settings from its registration."""


def _run(args: Arguments) -> None:
    client = create_client(args)._replace(timeout_seconds=_TIMEOUT_SECONDS, scope={}, stale=False)
    proxy_id = _find_proxy_id(client, args)
    try:
        settings = _read_registration(client, proxy_id) if proxy_id else _parse_flags(args)
        logs = Logs(LogOptions(level=args.text("log-level"), json=args.flag("log-json")))
    except ValueError as error:
        raise CommandError(f"Error preparing configuration: {error}") from None
    registration = None
    if args.flag("register") and settings.inbound is not None and not proxy_id:
        registration = Registration(client, settings.service, settings.inbound.bind, args.text("register-id"))
    with closing(logs):
        for name in sorted(args.explicit & {*_UNUSED_FLAGS, *(_SETTING_FLAGS if proxy_id else ())}):
            _log.warning("flag has no effect", extra=fields(flag=f"-{name}"))
        client = client._replace(purpose=f"{UPSTREAM} {quote(settings.service)}")
        Proxy(client, settings, proxy_id, registration).run()


def _find_proxy_id(client: Client, args: Arguments) -> str:
    """Return the ID of the proxy's registration, or an empty text if the flags describe the proxy instead."""
    proxy_id = args.text("proxy-id")
    service_id = args.text("sidecar-for")
    if not (proxy_id or service_id or args.text("service")):
        proxy_id = os.environ.get("CONNECT_PROXY_ID", "")
        service_id = os.environ.get("CONNECT_SIDECAR_FOR", "")
    return proxy_id or (service_id and find_sidecar_id(client, service_id))


def _read_registration(client: Client, proxy_id: str) -> Settings:
    with error_context("Error reading the registration of the proxy"):
        return parse_registration(client.get(f"/v1/agent/service/{proxy_id}").json())


def _parse_flags(args: Arguments) -> Settings:
    listen = args.text("listen")
    local = args.text("service-addr")
    if not args.text("service"):
        raise ValueError("-service, -sidecar-for or -proxy-id must be specified")
    if bool(listen) != bool(local):
        raise ValueError("-listen and -service-addr must be specified together")
    if args.flag("register") and not listen:
        raise ValueError("-register may only be specified with -listen")
    inbound = Inbound(parse_address(listen, ANY_HOST), parse_address(local, LOOPBACK)) if listen else None
    return Settings(args.text("service"), inbound, tuple(map(parse_upstream, args.texts("upstream"))))


PROXY: Final = Action(
    "connect proxy [options]",
    "Runs the built-in proxy, which connects services with mTLS",
    _run,
    (
        *SERVER_FLAGS,
        Flag("sidecar-for", help="ID of the local service to run the registered sidecar for. Default: CONNECT_SIDECAR_FOR."),
        Flag("proxy-id", help="ID of the registered proxy to run. Default: CONNECT_PROXY_ID.",
             excludes=("sidecar-for",), is_dispensable=True),
        Flag("service", help="Service name, for a proxy that is not registered."),
        Flag("upstream", FlagType.LIST, "Upstream service and its local port, as `name:port` or `name:host:port`. "
             "Use `name.query` for a prepared query. May be repeated."),
        Flag("listen", help="Address and port to listen on for connections from other proxies. Requires -service-addr."),
        Flag("service-addr", help="Address and port of the local service. Requires -listen."),
        Flag("register", FlagType.BOOL, "Register the proxy while it runs. Requires -listen."),
        Flag("register-id", help="ID suffix for -register. Use it when an agent has several proxies for the same service.",
             needs=("register",), is_dispensable=True),
        Flag("log-level", help="Minimum log level: trace, debug, info, warn or error.", default="INFO"),
        Flag("log-json", FlagType.BOOL, "Write logs as JSON."),
        Flag("pprof-addr", help="Has no effect. In Consul, this is the pprof listen address."),
    ),
    "The token needs service:write on the service, and read access to the upstreams and their nodes.",
 examples=('-sidecar-for=web',),)  # fmt: skip
