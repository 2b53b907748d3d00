"""Application that registers, watches, leads and resolves its name while the credentials of its cluster are replaced.

It logs each failure, and nothing else. `/progress` counts its terms and the writes that its watch has seen.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable

from aiohttp import web

from discovery_client import AgentError, AsyncClient, HeldLock, Service
from discovery_client.aiohttp import register_aiohttp

PAUSE_SECONDS = 0.2
log = logging.getLogger("shop")
progress = {"rounds": 0, "terms": 0}


async def resolve() -> bool:
    command = ("dig", "@127.0.0.1", "-p", "8600", "+short", "+timeout=20", "shop.service.consul")
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    return (await process.communicate())[0] == b"10.0.0.5\n"


async def write(client: AsyncClient) -> None:
    was_resolved = False
    while True:
        await asyncio.sleep(PAUSE_SECONDS)
        if await resolve():
            was_resolved = True
        elif was_resolved:
            log.error("the name is not in DNS")
        else:
            continue
        try:
            await client.kv.put("shop/round", str(progress["rounds"] + 1))
        except AgentError:
            log.exception("a write has failed")


async def watch(client: AsyncClient) -> None:
    async for entry in client.kv.watch("shop/round"):
        progress["rounds"] = int(entry.text) if entry else 0


async def lead(_: HeldLock) -> None:
    progress["terms"] += 1


async def report_end(work: Awaitable[None]) -> None:
    try:
        await work
    except Exception:
        log.exception("the work has ended")


async def run(_: web.Application) -> AsyncIterator[None]:
    async with AsyncClient() as client, client.elect("shop/leader", lead):
        tasks = [asyncio.create_task(report_end(work)) for work in (write(client), watch(client))]
        yield
        for task in tasks:
            task.cancel()


async def show_progress(_: web.Request) -> web.Response:
    return web.json_response(progress)


if __name__ == "__main__":
    logging.basicConfig(format="%(asctime)s %(name)s %(message)s")
    app = web.Application()
    app.cleanup_ctx.append(run)
    app.router.add_get("/progress", show_progress)
    web.run_app(register_aiohttp(app, Service("shop", port=8080)), port=8080, access_log=None)
