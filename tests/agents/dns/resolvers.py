"""Resolvers (dnsmasq, unbound, BIND, systemd-resolved) as processes that forward the zone `consul` to an agent.

They listen on a free port of 127.0.0.1. BIND supports no other loopback address, because it reads the addresses of the interface.
"""

import os
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import ClassVar

import dns.exception
import dns.flags
import dns.message
import dns.query

from tests.framework.ports import free_port

HOST = "127.0.0.1"
TIMEOUT_SECONDS = 20.0


class Resolver:
    """Resolver process. `agent` is the address of the agent's DNS port.

    The program is searched in the path and in the directories where Debian installs daemons.
    """

    program: ClassVar[str]
    package: ClassVar[str]
    address: ClassVar[str] = HOST
    max_srv_records: ClassVar[int] = 65535
    """SRV records that the resolver can forward in one response."""

    def __init__(self, directory: Path, agent: str) -> None:
        self.directory = directory
        self.port = free_port()
        self.agent_host, _, self.agent_port = agent.partition(":")
        self._process: subprocess.Popen[bytes] | None = None

    @classmethod
    def path(cls) -> str | None:
        return shutil.which(cls.program, path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin")

    def command(self) -> list[str]:
        raise NotImplementedError

    def start(self) -> None:
        with (self.directory / "log").open("wb") as log:
            self._process = subprocess.Popen(self.command(), stdout=log, stderr=log, cwd=self.directory)
        self._wait_until_ready()

    def stop(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def _wait_until_ready(self) -> None:
        """Wait until the resolver responds to any query."""
        query = dns.message.make_query("version.bind.", "TXT", "CH")
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while time.monotonic() < deadline:
            assert self._process is not None
            assert self._process.poll() is None, f"{self.program} ended:\n{self.log()}"
            try:
                dns.query.udp(query, self.address, 0.5, self.port)
                return
            except dns.exception.Timeout, OSError:
                time.sleep(0.05)
        raise AssertionError(f"{self.program} does not respond:\n{self.log()}")

    def log(self) -> str:
        return (self.directory / "log").read_text(errors="replace")[-4000:]

    def _write(self, name: str, text: str) -> str:
        path = self.directory / name
        path.write_text(text)
        return str(path)


class Dnsmasq(Resolver):
    program = "dnsmasq"
    package = "dnsmasq-base"

    def command(self) -> list[str]:
        upstream = f"{self.agent_host}#{self.agent_port}"
        return [
            *(self.path() or "", "--keep-in-foreground", "--user=root", "--conf-file=/dev/null", "--pid-file="),
            *("--no-resolv", "--no-hosts", "--bind-interfaces", f"--listen-address={self.address}", f"--port={self.port}"),
            *(f"--server=/consul/{upstream}", f"--rev-server=10.0.0.0/8,{upstream}", "--log-facility=-"),
        ]


class Unbound(Resolver):
    program = "unbound"
    package = "unbound"
    zone_kind = "forward"
    zones: tuple[str, ...] = ("consul", "10.in-addr.arpa")
    settings = ""

    def command(self) -> list[str]:
        config = f"""
server:
    interface: {self.address}
    port: {self.port}
    access-control: 127.0.0.0/8 allow
    do-daemonize: no
    use-syslog: no
    logfile: ""
    username: ""
    chroot: ""
    directory: "{self.directory}"
    pidfile: ""
    do-not-query-localhost: no
    use-caps-for-id: yes
    module-config: "iterator"
    unblock-lan-zones: yes
    insecure-lan-zones: yes
    infra-host-ttl: 1
    {self.settings}
remote-control:
    control-enable: no
"""
        for zone in self.zones:
            config += f'{self.zone_kind}-zone:\n name: "{zone}"\n {self.zone_kind}-addr: {self.agent_host}@{self.agent_port}\n'
        return [self.path() or "", "-d", "-c", self._write("unbound.conf", config)]


class StrictUnbound(Unbound):
    """Unbound that asks for one label after the other, and takes NXDOMAIN for all names below (RFC 9156, RFC 8020)."""

    zone_kind = "stub"
    zones = ("consul", "alt.example", "10.in-addr.arpa", "8.b.d.0.1.0.0.2.ip6.arpa")
    settings = "qname-minimisation: yes qname-minimisation-strict: yes harden-below-nxdomain: yes"


class Bind(Resolver):
    program = "named"
    package = "bind9"

    def command(self) -> list[str]:
        forward = f"type forward; forward only; forwarders {{ {self.agent_host} port {self.agent_port}; }};"
        config = f"""
options {{
    directory "{self.directory}";
    listen-on port {self.port} {{ {self.address}; }};
    listen-on-v6 {{ none; }};
    pid-file none;
    session-keyfile "{self.directory}/session.key";
    recursion yes;
    allow-query {{ any; }};
    dnssec-validation no;
    empty-zones-enable no;
    max-records-per-type 0;
}};
controls {{ }};
zone "consul" {{ {forward} }};
zone "10.in-addr.arpa" {{ {forward} }};
"""
        return [self.path() or "", "-g", "-n", "1", "-c", self._write("named.conf", config)]


class SystemdResolved(Resolver):
    """Resolver with a configuration at a fixed path, which also needs a network. It therefore runs in its own namespaces."""

    program = "systemd-resolved"
    package = "systemd-resolved"
    max_srv_records = 100
    """It cannot encode responses in which names repeat after the first 16 KiB, the range of compression pointers."""

    @classmethod
    def path(cls) -> str | None:
        return os.environ.get("SYSTEMD_RESOLVED") or shutil.which(cls.program, path="/lib/systemd:/usr/lib/systemd")

    def command(self) -> list[str]:
        config = f"""
[Resolve]
DNS={self.agent_host}:{self.agent_port}
Domains=~consul ~10.in-addr.arpa
DNSSEC=no
LLMNR=no
MulticastDNS=no
DNSStubListener=no
DNSStubListenerExtra={self.address}:{self.port}
"""
        self._write("resolved.conf", config)
        self.directory.chmod(0o755)
        user = "systemd-resolve:x:61999:61999::/:/usr/sbin/nologin"
        passwd = self._write("passwd", f"{Path('/etc/passwd').read_text()}{user}\n")
        prepare = (
            f"mount --bind {passwd} /etc/passwd",
            f"mount --bind {self.directory} /etc/systemd",
            "mount -t tmpfs tmpfs /run",
            "mkdir -p /run/systemd",
            "ip link add veth0 type veth peer name veth1",
            "ip address add 192.0.2.1/24 dev veth0",
            "ip link set veth1 up",
            "ip link set veth0 up",
            "ip route add default via 192.0.2.254",
        )
        return ["sh", "-c", f"{' && '.join(prepare)} && exec {self.path()}"]


ISOLATED = "TEST_RESOLVERS_ISOLATED"
"""Environment variable that is set for tests in their own namespaces."""


def isolated_test_command(test_file: str) -> list[str]:
    """Return a command that runs a test file with systemd-resolved in its own network and mount namespaces."""
    tests = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", test_file]
    return ["unshare", "--net", "--mount", "sh", "-c", 'ip link set lo up && exec "$@"', "sh", *tests]


RESOLVERS: dict[str, type[Resolver]] = {resolver.program: resolver for resolver in (Dnsmasq, Unbound, Bind)}
if os.environ.get(ISOLATED):
    RESOLVERS = {SystemdResolved.program: SystemdResolved}


def resolve(resolver: Resolver, name: str, record_type: str = "A", *, edns: int = 1232) -> dns.message.Message:
    """Send a query like a stub resolver: over UDP, and over TCP if the response was truncated."""
    query = dns.message.make_query(name, record_type, use_edns=0 if edns else False, payload=edns)
    response, _ = dns.query.udp_with_fallback(query, resolver.address, timeout=10, port=resolver.port)
    assert not response.flags & dns.flags.TC
    return response


def record_texts(response: dns.message.Message) -> list[str]:
    return sorted(str(record) for records in response.answer for record in records)
