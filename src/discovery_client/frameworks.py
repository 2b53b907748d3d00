"""Registration of ASGI and WSGI applications.

Each wrapper answers the health check before the application sees it. So authentication, redirects and Django's `ALLOWED_HOSTS`
do not apply, but the request still needs the listener and a working process.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Any
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from .connection import log
from .registration import Registration, Service

AsgiApplication = Callable[[Any, Any, Any], Awaitable[None]]


class RegistrationMiddleware:
    """ASGI middleware that registers the application while a server runs it. The server must send lifespan events."""

    def __init__(self, app: AsgiApplication, service: Service) -> None:
        self._app = app
        self._service = service
        self._registration: Registration | None = None
        self._has_warned = False

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        service = self._service
        if scope["type"] == "lifespan" and service.is_enabled():
            started = self._registration = Registration(service)

            async def receive_event() -> Any:
                event = await receive()
                if event["type"] == "lifespan.shutdown":
                    await asyncio.to_thread(started.close)
                return event

            # Django raises an exception here, and the server continues without events. The registration then ends at exit.
            await self._app(scope, receive_event, send)
            return
        if self._registration:
            self._registration.has_served = True
        elif not self._has_warned and service.is_enabled():
            self._has_warned = True
            log.warning("%s is not registered, because the server sent no lifespan event: enable them", service.instance_id)
        if scope["type"] == "http" and scope["path"].endswith(service.builtin_health_path):
            await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"0")]})
            await send({"type": "http.response.body"})
        else:
            await self._app(scope, receive, send)


def register_wsgi(app: WSGIApplication, service: Service) -> WSGIApplication:
    """Register this process now, because WSGI has no start event. Return the application that the server must run."""
    if not service.is_enabled():
        return app
    registration = Registration(service)

    def registered(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        registration.has_served = True
        if environ.get("PATH_INFO") == service.builtin_health_path:
            start_response("200 OK", [("Content-Type", "text/plain"), ("Content-Length", "0")])
            return [b""]
        return app(environ, start_response)

    return registered
