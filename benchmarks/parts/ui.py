"""Measures the Services page of the web UI in Chromium, beside Consul's page.

    python -m benchmarks.parts.ui [--services 10000] [--instances 40000] [--pages 100] [--history-rows 0] [--consul PROGRAM]

Each system runs alone, as one server on loopback. One page is real. The other open pages only repeat its requests, because a
hundred pages would measure the browser. At the end, our server starts again as `traced_agent` to find its longest callback.
With `--history-rows`, it then has a history of that size, and the timeline of a service with 200 instances is measured too.
Needs `chromium` in PATH. Consul is that of scripts/support/get-peers, unless `--consul` names another one. '' leaves it out.
"""

import argparse
import asyncio
import contextlib
import shutil
import statistics
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from itertools import islice
from pathlib import Path
from typing import Any, Final, NamedTuple

import aiohttp
from playwright.async_api import Browser, Page, async_playwright
from tests.framework.agents import HTTP_PORT, Agent
from tests.framework.features.ui.past import HISTORY, register_wide_service, write_many_rows
from tests.framework.installed_programs import find
from tests.framework.waiting import until

from benchmarks.compare.comparison import print_release
from benchmarks.support.measuring import read_processor_seconds

from .loop_callbacks import register, registration, trace

INSTANCES_PER_NODE: Final = 20
TXN_OPERATIONS: Final = 64
CHANGE_SECONDS: Final = 10.0
"""Duration of each series of changes, and time limit for one change."""
LOAD_SECONDS: Final = 8.0
"""Time after which the page is not loaded again."""
SETTLE_SECONDS: Final = 3.0
"""Time for the browser and the server to become idle before the first visit."""
MAX_MEGABYTES: Final = 2500
"""Memory of a server at which its run ends, to protect the machine."""
SETTINGS: Final = (
    "-hcl=limits { http_max_conns_per_client = 5000 } performance { raft_multiplier = 1 } disable_update_check = true"
)
BROWSER_FLAGS: Final = ["--disable-gpu", "--disable-software-rasterizer"]
OTHER_READS: Final = ("node-health", "changes?service=none", "kv-search?q=none", "node/node-1", "locks")

# A timer that starts in an animation frame runs after this frame has been rendered.
WAIT_SCRIPT: Final = """window.whenShown = (selector, exists) => new Promise((resolve) => {
  const observer = new MutationObserver(() => {
    if (Boolean(document.querySelector(selector)) !== exists) return;
    observer.disconnect();
    requestAnimationFrame(() => setTimeout(() => resolve(performance.now())));
  });
  observer.observe(document, { subtree: true, childList: true, attributes: true });
});"""
SCROLL_SCRIPT: Final = """async (selector) => {
  let list = document.querySelector(selector);
  while (list.scrollHeight < 2 * innerHeight || (list.scrollBy(0, 1), !list.scrollTop)) list = list.parentElement;
  const times = [];
  do {
    times.push(await new Promise(requestAnimationFrame));
    list.scrollBy(0, 60);
  } while (times.at(-1) - times[0] < 3000);
  list.scrollTo(0, 0);
  return times.slice(1).map((time, position) => time - times[position]);
}"""
SIZES_SCRIPT: Final = (
    "performance.getEntries().filter((each) => each.encodedBodySize).map((each) => [each.name, each.encodedBodySize])"
)


class System(NamedTuple):
    """Selectors of a Services page, and its repeated requests with their pauses in seconds. The first request is the list."""

    name: str
    row: str
    critical_row: str
    requests: dict[str, float]


OURS: Final = System(
    "discovery",
    ".row.service",
    ".row.service b.critical",
    {
        "internal/ui/service-health?stale&wait=10s&index={index}&since={index}": 0.1,
        "internal/ui/changes?fold&limit=30&stale&wait=10s&index={index}": 0.1,
        "status/leader": 2.0,
    },
)
CONSUL: Final = System(
    "Consul", ".consul-service-list li a", ".consul-service-list li .critical", {"internal/ui/services?index={index}": 2.0}
)


# --- Data ------------------------------------------------------------------------------------------------------------


def build_instance(number: int, services: int, status: str) -> dict[str, Any]:
    row: dict[str, Any] = registration(f"node-{number // INSTANCES_PER_NODE}", number, f"service-{number % services}")
    row["Check"] |= {"Node": row["Node"], "Status": status, "Output": f"HTTP GET http://10.0.0.1/health: {status}"}
    return row


def to_operations(instances: Iterator[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    for number, row in enumerate(instances):
        if number % INSTANCES_PER_NODE == 0:
            yield {"Node": {"Verb": "set", "Node": {"Node": row["Node"], "Address": row["Address"]}}}
        yield {"Service": {"Verb": "set", "Node": row["Node"], "Service": row["Service"]}}
        yield {"Check": {"Verb": "set", "Check": row["Check"]}}


async def fill(system: System, agent: Agent, options: argparse.Namespace) -> None:
    """Register the instances. One in 499 has a warning."""
    instances = (
        build_instance(each, options.services, "passing" if each % 499 else "warning") for each in range(options.instances)
    )
    if system is OURS:
        await register(agent.address, instances)
        return
    operations = to_operations(instances)
    while batch := list(islice(operations, TXN_OPERATIONS)):
        agent.http("PUT", "/v1/txn", batch)


# --- Measurements ----------------------------------------------------------------------------------------------------


def describe_times(milliseconds: list[float]) -> str:
    return f"median {statistics.median(milliseconds):,.0f} ms, longest {max(milliseconds):,.0f} ms of {len(milliseconds)}"


class Run:
    """Measurements of one server."""

    def __init__(self, system: System, agent: Agent, browser: Browser, session: aiohttp.ClientSession) -> None:
        self._system = system
        self._agent = agent
        self._browser = browser
        self._session = session
        self._origin = f"http://{agent.address}:{HTTP_PORT}"
        self._is_critical = False
        self._console_messages = 0
        self._foreign_requests = 0

    def report(self, subject: str, result: str) -> None:
        print(f"{self._system.name:10} {subject:44} {result}", flush=True)

    async def measure_page(self, pages: int) -> None:
        page = await self._measure_loads()
        async with page.context:
            frames = await page.evaluate(SCROLL_SCRIPT, self._system.row)
            slow = statistics.quantiles(frames, n=20, method="inclusive")[-1]
            self.report("frames while scrolling", f"median {statistics.median(frames):.1f} ms, 95th percentile {slow:.1f} ms")
            await self._measure_changes(page, "1 page")
            self.report("console messages, requests to other hosts", f"{self._console_messages}, {self._foreign_requests}")
            async with self._open_pages(pages - 1):
                await self._measure_changes(page, f"{pages} pages")

    async def _open_tab(self) -> Page:
        page = await self._browser.new_page(viewport={"width": 1440, "height": 900})
        page.on("console", lambda _message: self._count(messages=1))
        await page.add_init_script(f"{WAIT_SCRIPT} window.firstRows = whenShown({self._system.row!r}, true);")
        await asyncio.sleep(SETTLE_SECONDS)
        return page

    async def _load(self, page: Page) -> float:
        """Load the page with an empty browser cache. Return the milliseconds until its first rows."""
        # The start of the browser's process for this site is not part of the result.
        await page.goto(f"{self._origin}/v1/status/leader")
        await (await page.context.new_cdp_session(page)).send("Network.clearBrowserCache")
        await asyncio.sleep(0.5)
        self._console_messages = 0
        await page.goto(f"{self._origin}/ui/dc1/services", wait_until="commit")
        return float(await asyncio.wait_for(page.evaluate("firstRows"), 60))

    def _count(self, *, messages: int = 0, foreign: int = 0) -> None:
        self._console_messages += messages
        self._foreign_requests += foreign

    async def _measure_loads(self) -> Page:
        page = await self._open_tab()
        first = await self._load(page)
        self.report("first rows, first visit to the server", f"{first:,.0f} ms")
        times, end = [], time.monotonic() + LOAD_SECONDS
        while time.monotonic() < end:
            times.append(await self._load(page))
        self.report("first rows, later visits", describe_times(times))
        # Reporting each request to this process slows the browser, so it starts after the timed loads.
        page.on("request", lambda request: self._count(foreign=not request.url.startswith((self._origin, "data:", "blob:"))))
        await self._load(page)
        await asyncio.sleep(SETTLE_SECONDS)
        await page.evaluate("document.fonts.ready.then(() => null)")
        sizes = await page.evaluate(SIZES_SCRIPT)
        for subject, is_data in (("code, styles and fonts", False), ("data", True)):
            self.report(subject, f"{sum(size for url, size in sizes if ('/v1/' in url) == is_data) / 1000:,.0f} KB")
        return page

    async def _change_check(self) -> None:
        self._is_critical = not self._is_critical
        instance = build_instance(0, 1, "critical" if self._is_critical else "warning")
        async with self._session.put(f"{self._origin}/v1/catalog/register", json=instance) as response:
            await response.read()

    async def _measure_changes(self, page: Page, label: str) -> None:
        """Change a check every second, or when the page shows the previous change. The times include the write."""
        times, started, cpu = [], time.monotonic(), read_processor_seconds(self._agent.process)
        arm = "(args) => { window.shown = whenShown(...args); return performance.now(); }"
        try:
            while time.monotonic() < started + CHANGE_SECONDS:
                async with asyncio.timeout(CHANGE_SECONDS):
                    sent = await page.evaluate(arm, [self._system.critical_row, not self._is_critical])
                    await self._change_check()
                    times.append(await page.evaluate("shown") - sent)
                await asyncio.sleep(1 - times[-1] / 1000)
            self.report(f"change on the screen, {label}", describe_times(times))
        except TimeoutError:
            self.report(f"change on the screen, {label}", f"more than {CHANGE_SECONDS:g} s")
        share = (read_processor_seconds(self._agent.process) - cpu) / (time.monotonic() - started)
        self.report(f"server, {label}", f"{share:.0%} of a core, at most {self._agent.read_peak_megabytes()} MB")

    async def _read(self, target: str, index: str = "0") -> str:
        """Send a request, and return the index of the response."""
        async with self._session.get(f"{self._origin}/v1/{target.format(index=index)}") as response:
            await response.read()
            return response.headers.get("X-Consul-Index", "0")

    @contextlib.asynccontextmanager
    async def _open_pages(self, count: int) -> AsyncIterator[None]:
        """Repeat the requests of pages that have already loaded their data."""

        async def repeat(target: str, index: str) -> None:
            while True:
                index = await self._read(target, index)
                await asyncio.sleep(self._system.requests[target])

        indexes = {target: await self._read(target) for target in self._system.requests}
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(repeat(*each)) for each in indexes.items() for _ in range(count)]
            await asyncio.sleep(1)
            yield
            for task in tasks:
                task.cancel()

    async def _measure_timeline(self, page: Page) -> None:
        """Show a week of the service with a flapping check, and then the checks at a moment in its middle."""
        started = time.monotonic()
        await page.goto(f"{self._origin}/ui/dc1/services/wide?period=week")
        await page.wait_for_selector(".timeline-chart .critical")
        drawn = time.monotonic()
        await page.click(".timeline-chart")
        await page.wait_for_selector(".timeline-moment article")
        self.report(
            "timeline, selected moment", f"{(drawn - started) * 1000:,.0f} ms, {(time.monotonic() - drawn) * 1000:,.0f} ms"
        )

    async def measure_callbacks(self, directory: Path, pages: int, history_rows: int) -> None:
        if history_rows:
            register_wide_service(self._agent)
        self._agent.kill()
        if history_rows:
            await asyncio.to_thread(write_many_rows, self._agent, history_rows)
        recorded = trace(self._agent, directory, with_stacks=False)
        self._agent.start().ready()
        await asyncio.to_thread(until, lambda: self._agent.put("ready", b""), "the server to apply its log")

        def report_longest(step: str) -> None:
            longest = max(recorded.read_new(step), default=None)
            result = f"{longest.milliseconds:.0f} ms: {longest.cause} {longest.name}" if longest else "under 5 ms"
            self.report(f"longest callback, {step}", result)

        page = await self._open_tab()
        recorded.read_new("start")
        await self._load(page)
        report_longest("first visit")
        for target in OTHER_READS:
            await self._read(f"internal/ui/{target}")
        report_longest("reads of other pages")
        if history_rows:
            await self._measure_timeline(page)
            report_longest("timeline")
            await self._load(page)
        async with page.context, self._open_pages(pages - 1):
            for _ in range(5):
                await self._change_check()
                await asyncio.sleep(1)
            report_longest(f"{pages} pages")


async def limit_memory(agent: Agent) -> None:
    """Raise `MemoryError` when the server has needed too much."""
    while agent.read_peak_megabytes() < MAX_MEGABYTES:  # noqa: ASYNC110
        await asyncio.sleep(0.1)
    raise MemoryError


async def measure(system: System, browser: Browser, directory: Path, options: argparse.Namespace) -> None:
    agent = Agent(directory, system.name, "-server", "-bootstrap", "-ui", SETTINGS)
    if system is CONSUL:
        agent.program = [options.consul]
    elif options.history_rows:
        agent.flags += (HISTORY,)
    connector = aiohttp.TCPConnector(limit=0)
    async with aiohttp.ClientSession(connector=connector, auto_decompress=False, raise_for_status=True) as session:
        run = Run(system, agent, browser, session)
        try:
            await fill(system, agent.start().ready(), options)
            async with asyncio.TaskGroup() as group:
                limit = group.create_task(limit_memory(agent))
                await run.measure_page(options.pages)
                limit.cancel()
            if system is OURS:
                await run.measure_callbacks(directory, options.pages, options.history_rows)
        except* MemoryError:
            run.report("run ended", f"the server needed more than {MAX_MEGABYTES} MB")
        finally:
            agent.kill()


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--services", type=int, default=10_000)
    parser.add_argument("--instances", type=int, default=40_000)
    parser.add_argument("--pages", type=int, default=100)
    parser.add_argument("--history-rows", type=int, default=0)
    parser.add_argument("--consul", default=find("consul"), metavar="PROGRAM")
    options = parser.parse_args()
    if options.consul:
        print_release("consul", [options.consul])
    chromium = shutil.which("chromium") or parser.error("chromium is not in PATH, install it")
    async with (
        async_playwright() as playwright,
        await playwright.chromium.launch(executable_path=chromium, args=BROWSER_FLAGS) as browser,
    ):
        with tempfile.TemporaryDirectory(prefix="discovery-ui-") as directory:
            for system in (OURS, CONSUL) if options.consul else (OURS,):
                await measure(system, browser, Path(directory), options)


if __name__ == "__main__":
    asyncio.run(main())
