"""The operator's pages, run on a workstation: from fresh machines to a restored backup, and through each disaster.

The machines cannot reach a package registry, so their pip finds the dependencies among the libraries of the tests.
"""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.framework.installed_programs import needs
from tests.framework.paths import ROOT

from .machines import run_on_machines
from .pages import CLUSTER_PAGE, CREDENTIALS_PAGE, RECOVERY_PAGE, needs_namespaces, read_scenario, read_sections
from .steps import read_setup

pytestmark = [pytest.mark.long, needs_namespaces]

HELPERS = """
retry_seconds=120
expect_in_browser() {
  database=browser/.pki/nssdb
  rm -rf "$database" && mkdir -p "$database"
  certutil -d "sql:$database" -N --empty-password
  certutil -d "sql:$database" -A -n discovery -t C,, -i consul-agent-ca.pem
  pk12util -d "sql:$database" -i operator/browser.p12 -W discovery
  PYTHONPATH=$repository python -m tests.release.docs.browser \
    "$PWD/browser" "$CONSUL_HTTP_ADDR/ui/" operator/management.token "$1"
}
is_scraped_since() {
  query="query=up == 1 and timestamp(up) > $1 and on (instance) process_resident_memory_bytes"
  test "$(curl -s localhost:9090/api/v1/query --data-urlencode "$query" |
    jq -r '.data.result[].metric.instance | rtrimstr(":8501")' | sort | xargs)" = "10.0.0.1 10.0.0.2 10.0.0.3"
}
"""
USERS = """
prometheus --config.file=prometheus/prometheus.yml --storage.tsdb.path=metrics \
  --web.listen-address=127.0.0.1:9090 >prometheus.log 2>&1 &
cat >shop.py <<'END'
from aiohttp import web
from discovery_client import Service
from discovery_client.aiohttp import register_aiohttp

web.run_app(register_aiohttp(web.Application(), Service("shop", port=8080)), port=8080)
END
discovery acl token create -service-identity=shop -format=json | jq -r .SecretID >shop.token
scp shop.py shop.token discovery_agent_client-*.whl root@10.0.0.5:/opt/
ssh root@10.0.0.5 python3.15 -m venv --without-pip /opt/shop
ssh root@10.0.0.5 'python3.15 -m pip --python /opt/shop install -q aiohttp /opt/*.whl'
ssh root@10.0.0.5 'CONSUL_HTTP_TOKEN_FILE=/opt/shop.token exec /opt/shop/bin/python /opt/shop.py' &>shop.log &
retry 'ssh root@10.0.0.5 dig @127.0.0.1 -p 8600 +short shop.service.consul | grep -x 10.0.0.5'
expect_in_browser consul
retry 'is_scraped_since 0'
curl -s localhost:9090/api/v1/rules | jq -e '.data.groups | length == 2'
cp -r operator/tls ../former
"""
"""Prometheus, an application with the Python client, and a browser."""
AFTER_ROTATION = """
rotated_at=$(date +%s.%N)
expect_in_browser shop
for host in $servers; do
  call_api "$host" agent/self >/dev/null
  if CONSUL_CACERT=../former/ca.pem https "https://$host:8501/v1/status/leader"; then exit 1; fi
  if CONSUL_CLIENT_CERT=../former/agent.pem CONSUL_CLIENT_KEY=../former/agent-key.pem \\
    https "https://$host:8501/v1/status/leader"; then exit 1; fi
done
retry "is_scraped_since $rotated_at"
"""
RESTORE = """
discovery kv put app/color blue
discovery snapshot save backup.snap
discovery kv put app/color green
discovery snapshot restore backup.snap
test "$(discovery kv get app/color)" = blue
retry 'is_passing_at_client web && is_passing_at_client shop'
"""
AFTER_TOTAL_LOSS = """
retry "is_scraped_since $(date +%s)"
retry 'is_passing_at_client shop'
"""


def build_client_wheel(work: Path, source: Path) -> None:
    """Build the Python client in `work`. The build uses a copy in `source`, because it writes there."""
    shutil.copytree(ROOT / "packaging/python-client", source)
    build = "import sys, setuptools.build_meta as backend; backend.build_wheel(sys.argv[1])"
    subprocess.run([sys.executable, "-c", build, work], cwd=source, stdout=subprocess.DEVNULL, check=True)


@needs("chromium")
@pytest.mark.timeout(900)
def test_pages_lead_from_fresh_machines_to_restored_backup(tmp_path: Path) -> None:
    build_client_wheel(tmp_path / "work", tmp_path / "source")
    rotation = read_sections(CREDENTIALS_PAGE)
    steps = [HELPERS, read_setup(read_scenario(CLUSTER_PAGE)), *read_sections(CLUSTER_PAGE).values(), USERS]
    steps += [rotation["Before you start"], rotation["Renew certificates"], rotation["Rotate the CA"], AFTER_ROTATION]
    steps += [RESTORE, read_sections(RECOVERY_PAGE)["Restore after a total loss"], AFTER_TOTAL_LOSS]
    run_on_machines("".join(steps), tmp_path, host=None, timeout_seconds=800)


@pytest.mark.timeout(600)
def test_cluster_recovers_from_each_disaster(tmp_path: Path) -> None:
    steps = [read_setup(read_scenario(RECOVERY_PAGE)), *read_sections(RECOVERY_PAGE).values()]
    run_on_machines("".join(steps), tmp_path, host=None, timeout_seconds=500)
