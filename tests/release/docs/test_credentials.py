"""The commands of docs/operations/rotate-credentials.md, while an application uses the cluster."""

from pathlib import Path

import pytest

from .machines import run_on_machines
from .pages import CREDENTIALS_PAGE, needs_namespaces, read_scenario, read_sections
from .steps import read_setup

pytestmark = [pytest.mark.long, needs_namespaces]

LEAK_SECTION = "Revoke a leaked token"
EXPIRY_SECTION = "Recover from expired certificates"
"""Section that needs expired certificates, so only `test_twelve_years.py` runs it."""
APPLICATION = r"""
discovery acl policy create -name=shop -rules='key_prefix "shop/" { policy = "write" }
  session_prefix "" { policy = "write" }
  agent_prefix "" { policy = "read" }'
discovery acl token create -service-identity=shop -policy-name=shop -format=json | jq -r .SecretID >shop.token
scp shop.token "$repository/tests/release/docs/busy_shop.py" root@$clients:/opt/
settings="PYTHONPATH+=:$repository/src CONSUL_HTTP_TOKEN_FILE=/opt/shop.token"
ssh root@$clients "$settings exec python3.15 /opt/busy_shop.py" &>>shop.log &
shop_pid=$!
cp -r . ../former
"""
HELPERS = r"""
read_progress() { curl -sS --retry 60 --retry-delay 1 --retry-connrefused 10.0.0.5:8080/progress | jq ".$1"; }
expect_progress() {
  rounds=$(read_progress rounds)
  until (($(read_progress rounds) > rounds + 1 && $(read_progress terms))); do
    if grep 'has ended' shop.log; then exit 1; fi
    sleep 0.5
  done
  test "$(read_progress terms)" = 1
}
read_status() { ssh "root@$1" curl -s -o /dev/null -w '%{http_code}' -H "'X-Consul-Token: $2'" "localhost:8500/v1/$3"; }
list_secrets() { cat "$@" | grep -oE '[0-9a-f-]{36}' | sort -u; }
expect_old_tokens_rejected() {
  for host in $servers $clients; do
    for secret in $(list_secrets ../former/{shop.token,cluster.json,*/secrets.hcl}); do
      # A client agent may use a cached token for 30 seconds.
      until test $host != $clients || test "$(read_status $host $secret agent/self)" = 403; do sleep 1; done
      test "$(read_status $host $secret acl/token/self)$(read_status $host $secret agent/self)" = 403403
    done
  done
}
expect_old_key_rejected() {
  for host in $servers $clients; do
    PYTHONPATH=$repository python -m tests.release.docs.ping $host $(jq -r .gossip_key ../former/cluster.json cluster.json)
  done
}
get_as() { curl -fsS --cacert "$CONSUL_CACERT" --cert $1/tls/agent.pem --key $1/tls/agent-key.pem "https://$2:8501/v1/${@:3}"; }
expect_old_certificates_rejected() {
  for host in $servers; do
    get_as prometheus $host agent/metrics -o /dev/null -H "X-Consul-Token: $(<prometheus/discovery.token)"
    for directory in ../former/{operator,prometheus,client,$host}; do
      if get_as $directory $host status/leader; then exit 1; fi
    done
  done
}
expect_no_old_secret_in_files() {
  { list_secrets ../former/{cluster.json,*/secrets.hcl}; jq -r .gossip_key ../former/cluster.json; } >../old-secrets
  if grep -rlFf ../old-secrets --exclude='*.log' --exclude='*.snap' .; then exit 1; fi
}
expect_no_failure() { if grep . shop.log || grep 'blocked by ACLs' 10.*.log | grep -v 'must be bootstrapped'; then exit 1; fi; }
wait_for_shop() {
  until get_as operator 10.0.0.1 health/checks/shop -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" | grep "$1"; do sleep 1; done
}
"""
REJECTIONS = """
expect_old_tokens_rejected; expect_old_key_rejected; expect_old_certificates_rejected; expect_no_old_secret_in_files
"""
RESULTS = {
    # The library logs a warning for each failure in the background.
    "Rotate agent tokens": f"{REJECTIONS}expect_progress; expect_no_failure",
    # This section restarts all servers. A write that a stopping leader has accepted may fail, so the log is cleared.
    "After rotating tokens": f": >shop.log{REJECTIONS}expect_progress; expect_no_failure",
}
"""Commands that check the result of all rotations so far, by the heading of the last section."""
OUTAGE = """kill -STOP $shop_pid; wait_for_shop '"critical"'; kill -CONT $shop_pid; wait_for_shop '"passing"'"""
"""The agent can report these changes only if the application has registered again with its new token."""
EDITS = r"""
for host in $servers; do
  sed -i '/^#\(history\|performance\)/s/#//' $host/site.hcl
  copy_files $host
  ssh root@$host 'echo "node_meta { edited = \"here\" }" >>/etc/discovery/site.hcl'
done
"""
"""Edits in the operator's file, in the cluster directory and on the machines."""
EDITS_IN_EFFECT = """
for host in $servers; do
  get_as operator $host agent/self -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" | jq -e '.Meta.edited == "here"'
  ssh root@$host grep ^history /etc/discovery/site.hcl
done
"""


@pytest.mark.timeout(900)
def test_each_credential_is_replaced_while_an_application_works(tmp_path: Path) -> None:
    sections = read_sections(CREDENTIALS_PAGE)
    del sections[EXPIRY_SECTION], sections[LEAK_SECTION]
    assert RESULTS.keys() <= sections.keys()
    steps = [read_setup(read_scenario(CREDENTIALS_PAGE)), EDITS, APPLICATION, HELPERS]
    steps += [f"{commands}expect_progress\n{RESULTS.get(heading, '')}" for heading, commands in sections.items()]
    run_on_machines("\n".join([*steps, EDITS_IN_EFFECT, OUTAGE]), tmp_path, host=None, timeout_seconds=800)


def test_what_a_leaked_token_has_created_is_listed_and_removed(tmp_path: Path) -> None:
    setup = read_setup(read_scenario(CREDENTIALS_PAGE))
    run_on_machines(setup + read_sections(CREDENTIALS_PAGE)[LEAK_SECTION], tmp_path, host=None)
