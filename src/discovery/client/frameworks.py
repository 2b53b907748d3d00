"""Registration of ASGI, WSGI and aiohttp applications.

Each function answers the health check before the application sees it. So authentication, redirects and Django's `ALLOWED_HOSTS`
do not apply, but the request still needs the listener and a working process.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Any
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from aiohttp import web
from aiohttp.typedefs import Handler

from .registration import Registration, Service, log

AsgiApplication = Callable[[Any, Any, Any], Awaitable[None]]


def register_asgi(app: AsgiApplication, service: Service) -> AsgiApplication:
    """Return an application that is registered while a server runs it. The server must send lifespan events."""
    registration: Registration | None = None
    has_warned = False

    async def registered(scope: Any, receive: Any, send: Any) -> None:
        nonlocal registration, has_warned
        if scope["type"] == "lifespan":
            started = registration = Registration(service)

            async def receive_event() -> Any:
                event = await receive()
                if event["type"] == "lifespan.shutdown":
                    await asyncio.to_thread(started.close)
                return event

            # Django raises an exception here, and the server continues without events. The registration then ends at exit.
            await app(scope, receive_event, send)
            return
        if registration:
            registration.has_served = True
        elif not has_warned:
            has_warned = True
            log.warning("%s is not registered, because the server sent no lifespan event: turn them on", service.instance_id)
        if scope["type"] == "http" and scope["path"].endswith(service.builtin_health_path):
            await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"0")]})
            await send({"type": "http.response.body"})
        else:
            await app(scope, receive, send)

    return registered


def register_wsgi(app: WSGIApplication, service: Service) -> WSGIApplication:
    """Register this process now, because WSGI has no start event. Return the application that the server must run."""
    registration = Registration(service)

    def registered(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        registration.has_served = True
        if environ.get("PATH_INFO") == service.builtin_health_path:
            start_response("200 OK", [("Content-Type", "text/plain"), ("Content-Length", "0")])
            return [b""]
        return app(environ, start_response)

    return registered


def register_aiohttp(app: web.Application, service: Service) -> web.Application:
    """Change `app` so that it is registered while it runs, and return it."""
    registrations: list[Registration] = []

    @web.middleware
    async def answer_check(request: web.Request, handler: Handler) -> web.StreamResponse:
        for registration in registrations:
            registration.has_served = True
        return web.Response() if request.path == service.builtin_health_path else await handler(request)

    async def start(_: web.Application) -> None:
        registrations.append(Registration(service))

    async def stop(_: web.Application) -> None:
        while registrations:
            await asyncio.to_thread(registrations.pop().close)

    app.middlewares.insert(0, answer_check)
    app.on_startup.append(start)
    app.on_shutdown.append(stop)
    return app
