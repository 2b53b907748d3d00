"""One application for each framework, for real servers. `/` responds with the process ID. Each imports only its own framework."""

import os
import sys
from typing import Any

from aiohttp import web

from discovery_client import RegistrationMiddleware, Service, register_wsgi
from discovery_client.aiohttp import register_aiohttp

PORT = int(os.environ["PORT"])
SERVICE = Service(
    os.environ["NAME"], PORT, tags=["v1"], check={"Interval": "1s", "Timeout": "1s"}, drain_seconds=float(os.environ["DRAIN"])
)
urlpatterns: list[Any] = []


def create_flask() -> Any:
    from flask import Flask

    app = Flask(__name__)
    app.add_url_rule("/", "pid", lambda: str(os.getpid()))
    app.wsgi_app = register_wsgi(app.wsgi_app, SERVICE)
    return app


def create_fastapi() -> Any:
    from fastapi import FastAPI

    app = FastAPI()
    app.add_middleware(RegistrationMiddleware, service=SERVICE)
    app.get("/")(lambda: os.getpid())
    return app


def configure_django() -> None:
    from django.conf import settings
    from django.http import HttpResponse
    from django.urls import path

    # The agent's check sends a different `Host`.
    settings.configure(
        ALLOWED_HOSTS=["app.test"], ROOT_URLCONF=__name__, MIDDLEWARE=["django.middleware.common.CommonMiddleware"]
    )
    urlpatterns.append(path("", lambda _: HttpResponse(str(os.getpid()))))


def create_django_wsgi() -> Any:
    from django.core.wsgi import get_wsgi_application

    configure_django()
    return register_wsgi(get_wsgi_application(), SERVICE)


def create_django_asgi() -> Any:
    from django.core.asgi import get_asgi_application

    configure_django()
    return RegistrationMiddleware(get_asgi_application(), SERVICE)


def create_aiohttp() -> web.Application:
    async def show_process_id(_: web.Request) -> web.Response:
        return web.Response(text=str(os.getpid()))

    app = web.Application()
    app.router.add_get("/", show_process_id)
    return register_aiohttp(app, SERVICE)


if __name__ == "__main__":
    import uvloop

    web.run_app(create_aiohttp(), host="127.0.0.1", port=PORT, loop=uvloop.new_event_loop() if "uvloop" in sys.argv else None)
