"""The recipes of docs/guides/dns.md, in front of a server with the files of `init`, whose ACLs deny by default.

Each recipe runs on a machine with its own system directories, where the resolver starts as Debian's service starts it.
"""

import re
import shlex
from pathlib import Path

import pytest

from tests.agents.dns.resolvers import Dnsmasq, SystemdResolved, Unbound
from tests.framework.network import network
from tests.framework.paths import ROOT

from .pages import CLUSTER_PAGE, DOCS, add_programs_to_path, needs_namespaces, run_commands

pytestmark = needs_namespaces

ADDRESS, UPSTREAM = "10.77.0.254", "10.77.0.1"
"""Addresses of the machine, and of the DNS server that it has used so far."""

START_AGENT = f"""
discovery init -config-dir="$PWD/{ADDRESS}" -backup-dir="$PWD/backups" {ADDRESS}
. operator/env.sh
python -m http.server 8080 >web.log 2>&1 &
echo "service {{ name = \\"web\\", port = 8080, token = \\"$CONSUL_HTTP_TOKEN\\" }}" >{ADDRESS}/web.hcl
discovery agent -config-dir={ADDRESS} -data-dir=data >agent.log &
until dig @127.0.0.1 -p 8600 +short web.service.consul | grep -x {ADDRESS}; do sleep 0.2; done
until curl -fsS localhost:8080; do sleep 0.2; done
"""
BOOT = f"""
set -euxo pipefail
. "$boot" "$1" "$1"
rm -rf /etc/resolv.conf /etc/discovery
cp -r {ADDRESS} /etc/discovery
echo 'hosts: files dns' >/etc/nsswitch.conf
sudo() {{ "$@"; }}
systemctl() {{
  test "$*" = "restart $program"
  start &
  until dig "@$listener" +time=1 +tries=1 localhost; do kill -0 $!; sleep 0.1; done
}}
"""
MACHINES = {
    "systemd-resolved": f"""
        listener=127.0.0.53
        echo "nameserver $listener" >/etc/resolv.conf
        getent passwd systemd-resolve || useradd --system systemd-resolve
        mkdir -p /run/systemd/netif/links
        index=$(ip -o link show bridge0 | cut -d: -f1)
        printf 'ADMIN_STATE=configured\\nOPER_STATE=routable\\nDNS={UPSTREAM}\\n' >/run/systemd/netif/links/$index
        start() {{ "$path"; }}
    """,
    "dnsmasq": f"""
        listener=127.0.0.1
        echo 'nameserver {UPSTREAM}' >/etc/resolv.conf
        mkdir -p /etc/dnsmasq.d
        start() {{ "$path" --keep-in-foreground --conf-dir=/etc/dnsmasq.d --local-service --stop-dns-rebind; }}
    """,
    "unbound": f"""
        listener=127.0.0.1
        echo "nameserver $listener" >/etc/resolv.conf
        install -o unbound /usr/share/dns/root.key /var/lib/unbound/
        echo 'server: private-address: 10.0.0.0/8 domain-insecure: example
          forward-zone: name: example forward-addr: {UPSTREAM}' >/etc/unbound/unbound.conf.d/site.conf
        start() {{ "$path" -d -p; }}
    """,
}
"""Commands that prepare a machine as it is before the recipe."""
CHECKS = f"""
diff -I '^# Do not edit' "/etc/discovery/resolver/$program.conf" "$(find /etc -name discovery.conf)"
getent hosts other.example | grep 198.18.0.1
if getent hosts unknown.service.consul; then exit 1; fi
nsenter --net=/proc/self/fd/9 dig @172.17.0.1 +short web.service.consul | grep -x {ADDRESS}
"""


def read_recipe(page: Path, heading: str) -> str:
    """Return the first block with the language `bash` below a heading."""
    return re.findall(rf"(?s)## {heading}\n.*?```bash\n(.*?)```", page.read_text())[0]


def read_container_files() -> str:
    """Return commands that write the files with which the resolvers also listen on Docker's bridge."""
    files = re.findall(r"(?s)add `(/etc/\S+)`:\n\n```\w+\n(.*?)```", (DOCS / "operations/networking.md").read_text())
    return "".join(f"mkdir -p {Path(path).parent}\necho {shlex.quote(text)} >{path}\n" for path, text in files)


def test_recipes_let_curl_reach_a_service_by_its_name(tmp_path: Path) -> None:
    paths = {resolver.program: resolver.path() for resolver in (SystemdResolved, Dnsmasq, Unbound)}
    if missing := [program for program, path in paths.items() if path is None]:
        # pip cannot install a resolver. `.ci/run` provides all three, and fails on this skip.
        pytest.skip(f"{missing[0]} is not installed")
    call = read_recipe(DOCS / "guides/dns.md", "Test DNS forwarding")
    recipes = [(program, read_recipe(DOCS / "guides/dns.md", f"Forward DNS with {program}") + call) for program in paths]
    recipes.append(("systemd-resolved", read_recipe(CLUSTER_PAGE, "Connect the resolver")))
    with network(1) as hosts:
        upstream = [*hosts.prefix(0), str(paths["dnsmasq"]), "--conf-file=/dev/null", "--pid-file=", "--no-resolv"]
        hosts.configure(0, "addr add 172.17.0.2/16 dev eth0")
        commands = [
            # The other host also plays a container. The machines have their own /run, so they get its namespace as a descriptor.
            f"ip addr add 172.17.0.1/16 dev bridge0; exec 9<{hosts.path(0)}",
            shlex.join([*upstream, "--local=/example/", "--host-record=other.example,198.18.0.1"]),
            f'discovery() {{ PYTHONPATH={shlex.quote(str(ROOT / "src"))} python -m discovery "$@"; }}',
            START_AGENT,
        ]
        for number, (program, recipe) in enumerate(recipes):
            variables = {
                "MACHINES": tmp_path,
                "boot": ROOT / "tests/release/docs/machine/boot",
                "program": program,
                "path": paths[program],
            }
            script = tmp_path / f"{number}.sh"
            script.write_text(BOOT + MACHINES[program] + "\n" + read_container_files() + recipe + CHECKS)
            machine = ["unshare", "--mount", "--uts", "--pid", "--fork", "--mount-proc", "bash", str(script), f"host{number}"]
            commands.append(shlex.join(["env", *(f"{name}={value}" for name, value in variables.items()), *machine]))
        run_commands(add_programs_to_path("\n".join(commands)), tmp_path, timeout_seconds=90)
