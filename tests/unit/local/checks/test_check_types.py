"""All types of checks, with real servers and processes on the loopback interface."""

import asyncio
import os
import signal
import socket
import ssl
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from aiohttp import test_utils, web

from discovery.base.errors import RequestFailed
from discovery.local.checks import program
from discovery.local.checks.docker import DockerProbe
from discovery.local.checks.http import HttpProbe
from discovery.local.checks.ports import TcpProbe, UdpProbe
from discovery.local.checks.script import OsServiceProbe, ScriptProbe
from discovery.local.checks.tls import AgentTls, TlsContexts
from discovery.model.definitions import CheckSpec
from tests.framework.certificates import Ca
from tests.framework.waiting import wait_until
from tests.unit.local.checks.helpers import TIMEOUT, closed_port, http_check, tcp_server

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


@asynccontextmanager
async def web_server(handler: Handler) -> AsyncIterator[str]:
    runner = web.AppRunner(_app(handler))
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    try:
        yield f"http://127.0.0.1:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


def _app(handler: Handler) -> web.Application:
    app = web.Application()
    app.router.add_route("*", "/{tail:.*}", handler)
    return app


# --- HTTP ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("status", "expected", "reason"),
    [
        (200, "passing", "OK"),
        (204, "passing", "No Content"),
        (299, "passing", "Odd"),
        (429, "warning", "Too Many Requests"),
        (404, "critical", "Not Found"),
        (503, "critical", "Service Unavailable"),
    ],
)
async def test_http_check_status_depends_on_status_code(status: int, expected: str, reason: str) -> None:
    async def handler(request: web.Request) -> web.Response:
        return web.Response(status=status, reason=reason, text="" if status == 204 else "body")

    async with web_server(handler) as url:
        result = await http_check(CheckSpec(http=f"{url}/x"))
    body = "" if status == 204 else "body"
    assert result == (expected, f"HTTP GET {url}/x: {status} {reason} Output: {body}")


async def test_http_check_sends_consul_headers() -> None:
    requests: list[tuple[str, str, list[tuple[str, str]]]] = []

    async def handler(request: web.Request) -> web.Response:
        body = await request.text()
        requests.append((request.method, body, [(k.decode(), v.decode()) for k, v in request.raw_headers]))
        return web.Response()

    async with web_server(handler) as url:
        await http_check(CheckSpec(http=url))
        header = {"Host": ["web.internal"], "X-Many": ["a", "b"], "Accept": ["*/*"]}
        await http_check(CheckSpec(http=url, method="POST", body="ping", header=header))
    (method, _, plain), (other_method, body, given) = requests
    assert (method, other_method, body) == ("GET", "POST", "ping")
    headers = dict(plain)
    assert headers["User-Agent"] == "Consul Health Check"
    assert headers["Accept"] == "text/plain, text/*, */*"
    assert headers["Accept-Encoding"] == "gzip"
    assert headers["Connection"].lower() == "close"
    assert [value for key, value in given if key == "X-Many"] == ["a", "b"]
    assert [value for key, value in given if key == "Host"] == ["web.internal"]
    assert [value for key, value in given if key == "Accept"] == ["*/*"]


async def test_http_check_follows_redirects_unless_disabled() -> None:
    async def handler(request: web.Request) -> web.Response:
        if request.path == "/from":
            raise web.HTTPFound("/to")
        return web.Response(text="target")

    async with web_server(handler) as url:
        assert (await http_check(CheckSpec(http=f"{url}/from"))).status == "passing"
        assert "302 Found" in (await http_check(CheckSpec(http=f"{url}/from", disable_redirects=True))).output


async def test_http_check_output_has_only_end_of_long_body() -> None:
    async def handler(request: web.Request) -> web.Response:
        return web.Response(text="x" * 100_000 + "end")

    async with web_server(handler) as url:
        result = await http_check(CheckSpec(http=url), limit=10)
    assert result.output == f"HTTP GET {url}: 200 OK Output: xxxxxxxend"


@pytest.mark.usefixtures("steady_clock")
async def test_http_check_is_critical_after_timeout() -> None:
    never = asyncio.Event()

    async def handler(request: web.Request) -> web.Response:
        await never.wait()
        return web.Response()

    async with web_server(handler) as url:
        result = await http_check(CheckSpec(http=url), timeout=0.2)
        never.set()
    expected = f'Get "{url}": context deadline exceeded (Client.Timeout exceeded while awaiting headers)'
    assert result == ("critical", expected)


async def test_https_check_uses_certificate_of_agent(tmp_path: Path) -> None:
    async def handler(request: web.Request) -> web.Response:
        return web.Response(text="target")

    ca = Ca(tmp_path)
    served = ca.create_context(ssl.Purpose.CLIENT_AUTH)
    served.load_cert_chain(*ca.issue("server", "server.test"))
    served.verify_mode = ssl.CERT_REQUIRED
    runner = web.AppRunner(_app(handler))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=served).start()
    url = f"https://127.0.0.1:{runner.addresses[0][1]}/"
    certificate, key = ca.issue("agent")
    agent = AgentTls(ca_files=(ca.file,), cert_file=certificate, key_file=key)
    try:
        for tls, expected in ((agent, "passing"), (AgentTls(ca_files=(ca.file,)), "critical"), (None, "critical")):
            spec = CheckSpec(http=url, tls_server_name="server.test")
            result = await HttpProbe(spec, TIMEOUT, 100, TlsContexts(tls).context(spec)).run()
            assert result.status == expected, result.output
        assert result.output.startswith(f'Get "{url}": x509: ')
    finally:
        await runner.cleanup()


def test_tls_contexts_are_shared_and_report_invalid_files(tmp_path: Path) -> None:
    contexts = TlsContexts()
    assert contexts.context(CheckSpec(tcp="a:1")) is contexts.context(CheckSpec(tcp="b:1"))
    assert contexts.context(CheckSpec()) is not contexts.context(CheckSpec(tls_skip_verify=True))
    with pytest.raises(RequestFailed, match="TLS files of the agent can't be used for checks"):
        TlsContexts(AgentTls(ca_files=(str(tmp_path / "none"),))).context(CheckSpec())


async def test_http_check_reports_errors_like_consul() -> None:
    port = closed_port()
    url = f"http://127.0.0.1:{port}/"
    expected = f'Get "{url}": dial tcp 127.0.0.1:{port}: connect: connection refused'
    assert await http_check(CheckSpec(http=url)) == ("critical", expected)
    posted = await http_check(CheckSpec(http=url, method="POST"))
    assert posted.output.startswith(f'Post "{url}": dial tcp')
    unknown = await http_check(CheckSpec(http="bad://127.0.0.1/"))
    assert unknown.output == 'Get "bad://127.0.0.1/": unsupported protocol scheme "bad"'


async def test_http_check_is_critical_after_invalid_response() -> None:
    for response in (b"", b"garbage\r\n\r\n"):

        async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, response: bytes = response) -> None:
            await reader.readuntil(b"\r\n\r\n")
            writer.write(response)
            writer.close()

        async with tcp_server(handle) as address:
            result = await http_check(CheckSpec(http=f"http://{address}/"))
        assert result.status == "critical"
        assert result.output.startswith(f'Get "http://{address}/": ')


# --- TCP and UDP --------------------------------------------------------------------------------------------------------


async def test_tcp_check_passes_if_port_is_open() -> None:
    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.close()

    async with tcp_server(handle) as address:
        assert await TcpProbe(address, TIMEOUT).run() == ("passing", f"TCP connect {address}: Success")
        named = address.replace("127.0.0.1", "localhost")
        assert await TcpProbe(named, TIMEOUT).run() == ("passing", f"TCP connect {named}: Success")


async def test_tcp_check_verifies_tls_certificate(tmp_path: Path) -> None:
    ca = Ca(tmp_path)
    certificate, key = ca.issue("server", "server.test")
    served = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    served.load_cert_chain(certificate, key)

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.close()

    server = await asyncio.start_server(handle, "127.0.0.1", 0, ssl=served)
    address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    trusting = ca.create_context()
    try:
        assert (await TcpProbe(address, TIMEOUT, trusting, "server.test").run()).status == "passing"
        refused = await TcpProbe(address, TIMEOUT, ssl.create_default_context(), "server.test").run()
        assert refused.status == "critical"
        assert refused.output.startswith("x509: [SSL: CERTIFICATE_VERIFY_FAILED] certificate verify failed: unable to get local")
    finally:
        server.close()
    async with tcp_server(handle) as plain:
        assert (await TcpProbe(plain, TIMEOUT, trusting, "server.test").run()).status == "critical"


async def test_tcp_check_reports_errors_like_consul() -> None:
    port = closed_port()
    refused = await TcpProbe(f"127.0.0.1:{port}", TIMEOUT).run()
    assert refused == ("critical", f"dial tcp 127.0.0.1:{port}: connect: connection refused")
    assert await TcpProbe("garbage", TIMEOUT).run() == ("critical", "dial tcp: address garbage: missing port in address")
    assert (await TcpProbe("127.0.0.1:99999", TIMEOUT).run()).output == "dial tcp: address 99999: invalid port"


async def test_tcp_check_is_critical_after_timeout() -> None:
    listener = socket.socket()
    listener.bind(("127.0.0.1", 0))
    listener.listen(0)
    address = f"127.0.0.1:{listener.getsockname()[1]}"
    fill = [socket.socket() for _ in range(4)]
    for sock in fill:
        sock.setblocking(False)
        sock.connect_ex(listener.getsockname())
    try:
        assert await TcpProbe(address, 0.3).run() == ("critical", f"dial tcp {address}: i/o timeout")
    finally:
        for sock in (listener, *fill):
            sock.close()


class _Echo(asyncio.DatagramProtocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        assert isinstance(self.transport, asyncio.DatagramTransport)
        self.transport.sendto(b"hello", addr)


@pytest.mark.parametrize("protocol", [_Echo, asyncio.DatagramProtocol])
@pytest.mark.usefixtures("steady_clock")
async def test_udp_check_passes_with_and_without_response(protocol: type[asyncio.DatagramProtocol]) -> None:
    transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(protocol, local_addr=("127.0.0.1", 0))
    port = transport.get_extra_info("sockname")[1]
    result = await UdpProbe(f"127.0.0.1:{port}", 0.3).run()
    transport.close()
    assert result == ("passing", f"UDP connect 127.0.0.1:{port}: Success")


async def test_udp_check_is_critical_if_port_is_closed() -> None:
    port = closed_port(socket.SOCK_DGRAM)
    result = await UdpProbe(f"127.0.0.1:{port}", TIMEOUT).run()
    assert result == ("critical", f"read udp 127.0.0.1:{port}: read: connection refused")


# --- Scripts ---------------------------------------------------------------------------------------------------------


def script(*args: str, timeout: float = TIMEOUT, limit: int = 4096) -> ScriptProbe:
    return ScriptProbe(args, timeout, "1s", limit)


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("echo fine", ("passing", "fine\n")),
        ("echo hm; exit 1", ("warning", "hm\n")),
        ("echo bad >&2; exit 2", ("critical", "bad\n")),
        ("kill -9 $$", ("critical", "")),
    ],
)
async def test_script_check_status_depends_on_exit_code(code: str, expected: tuple[str, str]) -> None:
    assert await script("sh", "-c", code).run() == expected


async def test_script_arguments_are_not_interpreted_by_shell() -> None:
    assert await script("echo", "$HOME; exit 2").run() == ("passing", "$HOME; exit 2\n")


async def test_script_output_has_only_end_of_long_output() -> None:
    result = await script(sys.executable, "-c", "print('x' * 8000, end='')").run()
    assert result.output == "Captured 4096 of 8000 bytes\n...\n" + "x" * 4096


async def test_script_check_is_critical_if_program_cannot_start() -> None:
    assert await script("/no/such").run() == ("critical", "fork/exec /no/such: no such file or directory")
    assert (await script("/etc/passwd").run()).output == "fork/exec /etc/passwd: permission denied"
    missing = await script("no-such-program").run()
    assert missing == ("critical", 'exec: "no-such-program": executable file not found in $PATH')


def start_timeout_after(file: Path, lines: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the timeout of a script begin when it has written these lines, however slowly it starts."""
    start = program._start
    file.touch()

    async def start_and_wait(*arguments: Any) -> Any:
        started = await start(*arguments)
        await wait_until(lambda: file.read_text().count("\n") >= lines, f"{lines} lines of output", TIMEOUT)
        return started

    monkeypatch.setattr(program, "_start", start_and_wait)


async def test_script_timeout_kills_program_and_children(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pids = tmp_path / "pids"
    code = f"sleep 1000 & echo $! >> {pids}; echo hi; echo $$ >> {pids}; wait"
    start_timeout_after(pids, 2, monkeypatch)
    result = await script("sh", "-c", code, timeout=0.5).run()
    assert result == ("critical", "Timed out (1s) running check\n\nhi\n")
    for pid in map(int, pids.read_text().split()):
        await _wait_until_ended(pid)


async def test_child_outside_process_group_does_not_block_check(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pid_file = tmp_path / "pid"
    code = (
        "import os, time\n"
        "if os.fork() == 0:\n"
        f" os.setsid(); print(os.getpid(), file=open({str(pid_file)!r}, 'w'), flush=True); time.sleep(1000)"
    )
    start_timeout_after(pid_file, 1, monkeypatch)
    result = await script(sys.executable, "-c", f"{code}\ntime.sleep(1000)", timeout=0.2).run()
    assert result.status == "critical"
    os.kill(int(pid_file.read_text()), signal.SIGKILL)


async def test_background_job_does_not_delay_result_and_can_still_write(tmp_path: Path) -> None:
    start, done = tmp_path / "start", tmp_path / "done"
    os.mkfifo(start)
    os.mkfifo(done)
    code = f"(read line < {start}; echo late; echo written > {done}) & echo early"
    assert await script("sh", "-c", code).run() == ("passing", "early\n")
    await asyncio.to_thread(start.write_text, "go\n")
    assert await asyncio.to_thread(done.read_text) == "written\n"


@pytest.mark.usefixtures("steady_clock")
async def test_background_job_is_killed_at_the_timeout() -> None:
    result = await script("sh", "-c", "sleep 1000 & echo $!", timeout=2).run()
    assert result.status == "passing"
    await _wait_until_ended(int(result.output))


async def test_stopped_check_kills_its_script(tmp_path: Path) -> None:
    pid_file = tmp_path / "pid"
    os.mkfifo(pid_file)
    task = asyncio.ensure_future(script("sh", "-c", f"echo $$ > {pid_file}; sleep 1000").run())
    pid = int(await asyncio.to_thread(pid_file.read_text))
    task.cancel()
    await asyncio.wait([task])
    await _wait_until_ended(pid)


async def test_check_stopped_during_script_start_leaves_no_process(tmp_path: Path) -> None:
    for ticks in range(12):
        task = asyncio.ensure_future(script("sleep", f"1000.{ticks}").run())
        for _ in range(ticks):
            await asyncio.sleep(0)
        task.cancel()
        async with asyncio.timeout(TIMEOUT):
            await asyncio.wait([task])
        assert task.cancelled()
    for pid in _children_with("1000."):
        await _wait_until_ended(pid)
    broken = asyncio.ensure_future(script("/no/such").run())
    await asyncio.sleep(0)
    broken.cancel()
    await asyncio.wait([broken])
    assert broken.cancelled()


def _children_with(argument: str) -> list[int]:
    """Return the child processes of this one whose command line contains `argument`."""
    lists = [path.read_text() for path in Path("/proc").glob(f"{os.getpid()}/task/*/children")]
    pids = [int(pid) for pids in lists for pid in pids.split()]
    return [pid for pid in pids if argument in Path(f"/proc/{pid}/cmdline").read_text()]


async def _wait_until_ended(pid: int) -> None:
    """Wait until the process has ended. A zombie counts as ended, because its new parent may take a moment to reap it."""

    def has_ended() -> bool:
        try:
            return _state(pid) in "ZX"
        except FileNotFoundError, ProcessLookupError:
            return True

    await wait_until(has_ended, f"process {pid} to exit", TIMEOUT)


def _state(pid: int) -> str:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]


# --- OS services -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ('echo active; echo "$*" >&2; exit 3', ("critical", "web: active\nshow --property=ActiveState --value -- web")),
        ("echo active", ("passing", "Service web is active")),
        ("echo activating", ("warning", "Service web is activating")),
        ("echo inactive", ("critical", "Service web is inactive")),
        ("echo failed", ("critical", "Service web is failed")),
        ("sleep 1000", ("critical", "web: systemctl timed out")),
    ],
)
async def test_os_service_check_status_depends_on_systemd_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str, expected: tuple[str, str]
) -> None:
    systemctl = tmp_path / "systemctl"
    systemctl.write_text(f"#!/bin/sh\n{script}\n")
    systemctl.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    assert await OsServiceProbe("web", 1.0 if script == "sleep 1000" else TIMEOUT).run() == expected


async def test_os_service_check_is_critical_without_systemd(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/nowhere")
    result = await OsServiceProbe("web", TIMEOUT).run()
    assert result.status == "critical"
    assert result.output.startswith("OS service checks need systemd: ")


# --- Docker ----------------------------------------------------------------------------------------------------------


def docker_engine(exit_code: int, requests: list[object]) -> Handler:
    async def handler(request: web.Request) -> web.StreamResponse:
        if request.path == "/containers/abc/exec":
            requests.append(await request.json())
            return web.json_response({"Id": "e1"}, status=201)
        if request.path == "/exec/e1/start":
            frames = b"\x01\0\0\0\0\0\0\x04out\n" + b"\x02\0\0\0\0\0\0\x04err\n"
            return web.Response(body=frames)
        if request.path == "/exec/e1/json":
            return web.json_response({"ExitCode": exit_code, "Running": False})
        raise web.HTTPNotFound(text="No such container")

    return handler


@pytest.mark.parametrize(("code", "status"), [(0, "passing"), (1, "warning"), (2, "critical")])
async def test_docker_check_status_depends_on_exit_code(tmp_path: Path, code: int, status: str) -> None:
    requests: list[object] = []
    runner = web.AppRunner(_app(docker_engine(code, requests)))
    await runner.setup()
    path = str(tmp_path / "docker.sock")
    await web.UnixSite(runner, path).start()
    try:
        assert await DockerProbe("abc", ["ls"], TIMEOUT, 4096, f"unix://{path}").run() == (status, "out\nerr\n")
        missing = await DockerProbe("nope", ["ls"], TIMEOUT, 4096, f"unix://{path}").run()
    finally:
        await runner.cleanup()
    assert requests == [{"AttachStdout": True, "AttachStderr": True, "Tty": False, "Cmd": ["ls"]}]
    assert missing.status == "critical"
    assert "404" in missing.output


async def test_docker_check_starts_no_command_while_its_last_one_runs() -> None:
    started = asyncio.Queue[str]()
    states: dict[str, web.Response] = {}

    async def handler(request: web.Request) -> web.StreamResponse:
        _, kind, name, action = request.path.split("/")
        if kind == "containers":
            return web.json_response({"Id": f"e{len(states)}"}, status=201)
        if action == "json":
            return web.Response(status=states[name].status, body=states[name].body, content_type="application/json")
        states[name] = web.json_response({"Running": True, "ExitCode": None})
        await (response := web.StreamResponse()).prepare(request)
        started.put_nowait(name)
        await asyncio.Event().wait()
        return response

    async def start_and_give_up() -> str:
        """Do what the timeout does, once the command runs."""
        run = asyncio.create_task(probe.run())
        name = await asyncio.wait_for(started.get(), 30)
        run.cancel()
        await asyncio.wait([run])
        return name

    async with test_utils.TestServer(_app(handler)) as server:
        probe = DockerProbe("abc", ["sleep", "3600"], 30, 4096, f"tcp://127.0.0.1:{server.port}")
        for end in (web.json_response({"Running": False, "ExitCode": 0}), web.json_response({}, status=404)):
            name = await start_and_give_up()
            result = await probe.run()
            assert (result.status, "still running" in result.output) == ("critical", True)
            states[name] = web.json_response({"message": "no space left on device"}, status=500)
            result = await probe.run()
            assert (result.status, "status 500: no space left on device" in result.output) == ("critical", True)
            assert started.empty()
            states[name] = end
        assert await start_and_give_up() == "e2"


@pytest.mark.parametrize("engine", ["ssh://user:secret@host", "tcp://[", "tcp://127.0.0.1:port"])
async def test_docker_check_explains_an_unusable_docker_host(engine: str) -> None:
    result = await DockerProbe("abc", ["ls"], TIMEOUT, 4096, engine).run()
    assert (result.status, "DOCKER_HOST" in result.output, "secret" in result.output) == ("critical", True, False)


async def test_docker_check_is_critical_without_engine(tmp_path: Path) -> None:
    path = str(tmp_path / "none.sock")
    result = await DockerProbe("abc", ["ls"], TIMEOUT, 4096, f"unix://{path}").run()
    assert result.status == "critical"
    assert result.output.startswith("create exec failed for container abc: Post ")
    assert result.output.endswith(f"dial unix {path}: connect: no such file or directory")


@pytest.mark.parametrize(("skip_verify", "ca_certificates"), [(False, 1), (True, 0)])
def test_only_a_check_that_verifies_loads_the_cas_of_the_system(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, skip_verify: bool, ca_certificates: int
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(Ca(tmp_path).file))
    assert len(TlsContexts().context(CheckSpec(tls_skip_verify=skip_verify)).get_ca_certs()) == ca_certificates
