"""The service `shop`: an ASGI application that calls `stock` with aiohttp. See README.md."""

import json
import os
from typing import Any

import aiohttp

from discovery_client import RegistrationMiddleware, Service
from discovery_client.aiohttp import Middleware

PORT = int(os.environ.get("PORT", "8001"))


class Shop:
    """Application without a framework. One of FastAPI, Starlette or Django is registered in the same way."""

    session: aiohttp.ClientSession

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] == "lifespan":
            await receive()
            async with aiohttp.ClientSession(middlewares=[Middleware()], raise_for_status=True) as self.session:
                await send({"type": "lifespan.startup.complete"})
                await receive()
            await send({"type": "lifespan.shutdown.complete"})
        else:
            body = {"currency": "EUR"} if scope["path"] == "/currency" else await self.read_offer()
            await send({"type": "http.response.start", "status": 200, "headers": [(b"content-type", b"application/json")]})
            await send({"type": "http.response.body", "body": json.dumps(body).encode()})

    async def read_offer(self) -> dict[str, Any]:
        async with self.session.get("http://stock.service.consul/apples") as response:
            return {"shop": PORT, **await response.json()}


app = RegistrationMiddleware(Shop(), Service("shop", PORT, check={"Interval": "1s"}))
