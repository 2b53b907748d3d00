"""Calls of service names with aiohttp, and the registration of its applications. Only this module needs aiohttp."""

import asyncio

import aiohttp
from aiohttp import web
from aiohttp.typedefs import Handler

from .registration import Registration, Service
from .resolver import Resolver, get_default_resolver
from .services import NoInstance


class Middleware:
    """Middleware for `aiohttp.ClientSession`.

    Without an instance, a request raises `aiohttp.ClientConnectionError`, whose cause is `NoInstance`.
    """

    def __init__(self, resolver: Resolver | None = None) -> None:
        self._resolver = resolver or get_default_resolver()

    async def __call__(self, request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
        """Send a request. Raises the errors of aiohttp."""
        url = request.url
        attempts = self._resolver.begin(request.method, url.raw_host or "", None if url.is_default_port() else url.port)
        if attempts is None:
            return await handler(request)
        await attempts.wait()
        request.proxy = None
        if request.is_ssl():
            request.server_hostname = request.server_hostname or attempts.host
        try:
            while True:
                try:
                    host, port = attempts.choose()
                except NoInstance as error:
                    raise aiohttp.ClientConnectionError(str(error)) from error
                # The connection pool uses this URL. The Host header, cookies and redirects still use the original one.
                request.url = url.with_host(host).with_port(port or url.port)
                try:
                    return await handler(request)
                except aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError:
                    if not attempts.record_failure(was_sent=False):
                        raise
                except aiohttp.ClientOSError, aiohttp.ServerDisconnectedError, aiohttp.ClientConnectionResetError:
                    # Only after the task that writes the body has ended is it known whether the body can be read again.
                    await request.close()
                    if getattr(request.body, "consumed", False) or not attempts.record_failure(was_sent=True):
                        raise
        finally:
            request.url = url


def register_aiohttp(app: web.Application, service: Service) -> web.Application:
    """Change `app` so that it is registered while it runs, and return it."""
    registrations: list[Registration] = []

    @web.middleware
    async def answer_check(request: web.Request, handler: Handler) -> web.StreamResponse:
        for registration in registrations:
            registration.has_served = True
        return web.Response() if request.path == service.builtin_health_path else await handler(request)

    async def start(_: web.Application) -> None:
        if service.is_enabled():
            registrations.append(Registration(service))

    async def stop(_: web.Application) -> None:
        while registrations:
            await asyncio.to_thread(registrations.pop().close)

    app.middlewares.insert(0, answer_check)
    app.on_startup.append(start)
    app.on_shutdown.append(stop)
    return app
