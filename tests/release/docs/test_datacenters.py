"""The commands of docs/operations/federation.md, on the cluster that docs/operations/deploy.md sets up.

The machines run the source tree, because `test_running_a_cluster.py` tests the installation.
"""

from pathlib import Path

import pytest

from tests.framework.network import network

from .machines import SERVERS, prepare_machines, provide_program
from .pages import CLUSTER_PAGE, DATACENTERS_PAGE, add_programs_to_path, needs_namespaces, read_sections, run_commands

pytestmark = [pytest.mark.long, needs_namespaces]

SET_UP = """
get() {
  curl -sS --fail --cacert "$CONSUL_CACERT" --cert "$CONSUL_CLIENT_CERT" --key "$CONSUL_CLIENT_KEY" \\
    -H "X-Consul-Token: ${2:-$CONSUL_HTTP_TOKEN}" "https://10.77.0.7:8501/v1/$1"
}
wait_for() { until get "$@"; do sleep 1; done; }
expect_copies() {
  wait_for acl/token/self "$web_token"
  until get connect/intentions | grep deny; do sleep 1; done
  wait_for "agent/connect/ca/leaf/$1"
}
"""
RESULTS = {
    "Secure and start": """
        web_token=$(discovery acl token create -service-identity=web -format=json | jq -r .SecretID)
        discovery intention create -deny web db
        discovery intention create -allow web pay
        discovery kv put site first
    """,
    "Add a datacenter": "expect_copies a; get 'catalog/nodes?dc=dc1' | jq -e 'length == 3'",
    "Restore the primary datacenter": """
        wait_for acl/token/self "$(discovery acl token create -service-identity=new -format=json | jq -r .SecretID)"
        expect_copies b
    """,
    "Promote a secondary datacenter": """
        expect_copies c
        discovery acl policy create -name=promoted
        discovery intention create -allow web api
        if discovery acl bootstrap; then exit 1; fi
        until test "$(discovery catalog datacenters)" = dc2 && discovery keyring -list; do sleep 1; done
        discovery intention create -replace -deny web pay
        for host in $servers; do
          ssh "root@$host" 'userdel --force discovery && rm -r /etc/discovery /var/lib/discovery && ip link set eth0 up'
        done
    """,
    "Use the first site again": """
        test "$(discovery kv get site)" = first
        until test "$(discovery intention check web pay)" = Denied; do sleep 1; done
        until discovery acl policy read -name=promoted; do sleep 1; done
    """,
}
"""Commands that check the result of a section, by its heading."""
RESTORE = "discovery snapshot restore "


@pytest.mark.timeout(900)
def test_page_adds_restores_and_promotes_a_datacenter(tmp_path: Path) -> None:
    provide_program(tmp_path / "work")
    sections = {"Secure and start": read_sections(CLUSTER_PAGE)["Secure and start"], **read_sections(DATACENTERS_PAGE)}
    assert RESULTS.keys() <= sections.keys()
    steps = "".join(f"{commands}{RESULTS.get(heading, '')}\n" for heading, commands in sections.items())
    # The copies must also outlast the time in which the primary datacenter is empty.
    assert RESTORE in steps
    steps = steps.replace(RESTORE, f"wait_for 'catalog/nodes?dc=dc1'; expect_copies empty\n{RESTORE}", 1)
    with network(8) as hosts:
        commands = prepare_machines(tmp_path / "machines", hosts) + add_programs_to_path(SERVERS + SET_UP + steps)
        run_commands(commands, tmp_path, timeout_seconds=800)
