"""The commands of the operator's pages, one after the other on the same cluster, from fresh machines to a restored backup.

docs/operations/deploy.md gives the order. The test follows its links to the pages on the web interface, monitoring, backups,
credentials and disaster recovery.

Each machine has its own network, host name and system folders. The folder `machine` has replacements for ssh, scp and systemctl.
The machines cannot reach a package registry, so their pip finds the dependencies among the libraries of the tests.
"""

import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from discovery import __version__
from tests.framework.installed_programs import needs
from tests.framework.network import network
from tests.framework.paths import ROOT

from .machines import prepare_machines
from .pages import CLUSTER_PAGE, CONTINUATIONS, DOCS, add_programs_to_path, needs_namespaces, read_sections, run_commands

pytestmark = [pytest.mark.long, needs_namespaces, needs("chromium")]

NEXT_VERSION = "99.0.0"
"""The upgrade installs the same code under this number. `tests/compatibility/upgrade` has the upgrades from earlier releases."""
LAUNCHER = f"""#!/bin/sh
PYTHONPATH=$(dirname "$(readlink -f "$0")")/modules exec {shlex.quote(sys.executable)} -m discovery "$@"
"""
"""Program of the Debian package, in place of PyInstaller's, whose build takes minutes.

`tests/release/packaging` runs that one.
"""

HELPERS = """
https() { curl -sS --cacert "$CONSUL_CACERT" --cert "$CONSUL_CLIENT_CERT" --key "$CONSUL_CLIENT_KEY" "$@"; }
get() { https --fail --retry 30 --retry-delay 1 -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" "https://${2:-10.77.0.2}:8501/v1/$1"; }
expect_voters() { test "$(get operator/raft/configuration | jq -r '.Servers[] | select(.Voter).Node' | sort | xargs)" = "$*"; }
expect_release() { for host in $servers; do test "$(get agent/version "$host" | jq -r .HumanVersion)" = "$1"; done; }
expect_color() { test "$(get 'kv/app/color?raw')" = "$1"; }
expect_in_browser() {
  PYTHONPATH=$repository python -m tests.release.docs.browser \
    "$PWD/browser" "$CONSUL_HTTP_ADDR/ui/" operator/management.token "$1"
}
expect_scraped_since() {
  query="query=up == 1 and timestamp(up) > $1 and on (instance) process_resident_memory_bytes"
  until test "$(curl -s localhost:9090/api/v1/query --data-urlencode "$query" |
    jq -r '.data.result[].metric.instance | rtrimstr(":8501")' | sort | xargs)" = "$servers"; do sleep 1; done
}
expect_shop_at_client() {
  until ssh root@10.77.0.5 curl -s -H @- "'localhost:8500/v1/health/service/shop?passing&consistent'" \\
    <<<"X-Consul-Token: $CONSUL_HTTP_TOKEN" | jq -e 'length == 1'; do sleep 1; done
}
"""
RESULTS = {
    "Secure and start": f"""
        expect_voters host1 host2 host3
        expect_release {__version__}
        get agent/self | jq -e '.Stats.serf_lan.encrypted == "true"'
        https -X PUT "$CONSUL_HTTP_ADDR/v1/kv/without-token" | grep 'Permission denied'
        if curl --cacert "$CONSUL_CACERT" "$CONSUL_HTTP_ADDR/v1/status/leader"; then exit 1; fi
    """,
    "Open it over HTTPS": "expect_in_browser consul",
    "Fetch a scheduled backup": """
        expect_scraped_since 0
        curl -s localhost:9090/api/v1/rules | jq -e '.data.groups | length == 2'
        cp -r operator/tls ../former
    """,
    "Renew certificates": "if cmp operator/tls/agent.pem ../former/agent.pem; then exit 1; fi",
    "Change the authority": """
        changed_at=$(date +%s.%N)
        import_into_browser
        expect_in_browser shop
        for host in $servers; do
          get agent/self "$host" >/dev/null
          if CONSUL_CACERT=../former/ca.pem https "https://$host:8501/v1/status/leader"; then exit 1; fi
          if CONSUL_CLIENT_CERT=../former/agent.pem CONSUL_CLIENT_KEY=../former/agent-key.pem \\
            https "https://$host:8501/v1/status/leader"; then exit 1; fi
        done
        expect_scraped_since "$changed_at"
    """,
    "Find a failed server": "expect_color green",
    "Replace a server": "expect_voters host2 host3 host4; kill -HUP $prometheus_pid",
    "Upgrade": f"""
        expect_release {NEXT_VERSION}
        ssh root@10.77.0.5 discovery version | grep -F {NEXT_VERSION}
        expect_voters host2 host3 host4
        expect_color green
    """,
    "Restore a backup": """
        expect_color blue
        get catalog/service/web | jq -e 'length == 1'
        expect_shop_at_client
        restoring_at=$(date +%s)
    """,
    "Restore after a total loss": """
        ssh root@10.77.0.2 'ls /var/lib/discovery-old.*/backups/*'
        expect_color blue
        expect_voters host2 host3 host4
        expect_shop_at_client
        expect_scraped_since "$restoring_at"
        node_id=$(get agent/self | jq .Config.NodeID)
        until get 'health/service/web?passing' | jq -e "map(.Node.ID) == [$node_id]"; do sleep 1; done
    """,
    "Recover from lost quorum": "expect_voters host2; expect_color blue; discovery kv put app/recovered yes",
}
"""Commands that check the result of a section, by its heading."""


def read_commands_with_checks() -> str:
    sections = []
    for heading, commands in read_sections(CLUSTER_PAGE).items():
        sections.append((heading, commands))
        sections += [(other, read_sections(DOCS / page)[other]) for page, other in CONTINUATIONS.get(heading, ())]
    assert RESULTS.keys() | CONTINUATIONS.keys() <= dict(sections).keys()
    steps = "".join(f"{commands}{RESULTS.get(heading, '')}\n" for heading, commands in sections)
    return add_programs_to_path(f"repository={shlex.quote(str(ROOT))}{HELPERS}{steps}")


def provide_releases(work: Path, source: Path) -> None:
    """Create the files that the page expects in `work`. The build uses a copy in `source`, because it writes there."""
    shutil.copytree(ROOT / "src/discovery", source / "src/discovery", ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    build = "import sys, setuptools.build_meta as backend; backend.build_wheel(sys.argv[1])"
    subprocess.run([sys.executable, "-c", build, work / "dist"], cwd=source, stdout=subprocess.DEVNULL, check=True)
    program = source / "src"
    for name in ("LICENSE", "packaging/discovery.service"):
        shutil.copy(ROOT / name, program)
    (program / "modules").mkdir()
    module = (program / "discovery").rename(program / "modules/discovery") / "__init__.py"
    (program / "discovery").write_text(LAUNCHER)
    (program / "discovery").chmod(0o755)
    (work / "next-dist").mkdir()
    for folder, version in (("dist", __version__), ("next-dist", NEXT_VERSION)):
        module.write_text(module.read_text().replace(f'"{__version__}"', f'"{version}"'))
        subprocess.run([ROOT / "packaging/debian/build-package", program, version, work / folder], check=True)
    library = shutil.copytree(ROOT / "packaging/python-client", source / "library")
    subprocess.run([sys.executable, "-c", build, work / "dist"], cwd=library, stdout=subprocess.DEVNULL, check=True)


@pytest.mark.timeout(1300)
def test_page_leads_from_fresh_machines_to_restored_backup(tmp_path: Path) -> None:
    provide_releases(tmp_path / "work", tmp_path / "source")
    with network(5) as hosts:
        run_commands(prepare_machines(tmp_path / "machines", hosts) + read_commands_with_checks(), tmp_path, timeout_seconds=1200)
