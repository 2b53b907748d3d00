"""The commands of docs/operations/rotate-credentials.md, on the cluster of docs/operations/deploy.md, while an application uses it."""

import shlex
from pathlib import Path

import pytest

from tests.framework.network import network
from tests.framework.paths import ROOT

from .machines import SERVERS, SLOW_MACHINES, prepare_machines, provide_program
from .pages import (
    CLUSTER_PAGE,
    CREDENTIALS_PAGE,
    RECOVERY_SECTION,
    add_programs_to_path,
    needs_namespaces,
    read_sections,
    run_commands,
)

pytestmark = [pytest.mark.long, needs_namespaces]

APPLICATION = r"""
clients=10.77.0.5
discovery init -client=$clients $servers
install_agent $clients
configure $clients
ssh root@$clients systemctl start discovery
discovery acl policy create -name=shop -rules='key_prefix "shop/" { policy = "write" }
  session_prefix "" { policy = "write" }
  agent_prefix "" { policy = "read" }'
discovery acl token create -service-identity=shop -policy-name=shop -format=json | jq -r .SecretID >shop.token
scp shop.token "$repository/tests/release/docs/busy_shop.py" root@$clients:/opt/
settings="PYTHONPATH+=:$repository/src CONSUL_HTTP_TOKEN_FILE=/opt/shop.token"
ssh root@$clients "$settings exec python3.11 /opt/busy_shop.py" &>>shop.log &
shop_pid=$!
cp -r . ../former
"""
HELPERS = r"""
read_progress() { curl -sS --retry 60 --retry-delay 1 --retry-connrefused 10.77.0.5:8080/progress | jq ".$1"; }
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
expect_old_tokens_refused() {
  for host in $servers $clients; do
    for secret in $(list_secrets ../former/{shop.token,cluster.json,*/secrets.hcl}); do
      # A client agent may use a cached token for 30 seconds.
      until test $host != $clients || test "$(read_status $host $secret agent/self)" = 403; do sleep 1; done
      test "$(read_status $host $secret acl/token/self)$(read_status $host $secret agent/self)" = 403403
    done
  done
}
expect_old_key_refused() {
  for host in $servers $clients; do
    PYTHONPATH=$repository python -m tests.release.docs.ping $host $(jq -r .gossip_key ../former/cluster.json cluster.json)
  done
}
https() { curl -fsS --cacert "$CONSUL_CACERT" --cert $1/tls/agent.pem --key $1/tls/agent-key.pem "https://$2:8501/v1/${@:3}"; }
expect_old_certificates_refused() {
  for host in $servers; do
    https prometheus $host agent/metrics -o /dev/null -H "X-Consul-Token: $(<prometheus/discovery.token)"
    for folder in ../former/{operator,prometheus,client,$host}; do
      if https $folder $host status/leader; then exit 1; fi
    done
  done
}
expect_no_old_secret_in_files() {
  { list_secrets ../former/{cluster.json,*/secrets.hcl}; jq -r .gossip_key ../former/cluster.json; } >../old-secrets
  if grep -rlFf ../old-secrets --exclude='*.log' --exclude='*.snap' .; then exit 1; fi
}
expect_no_failure() { if grep . shop.log || grep 'blocked by ACLs' 10.*.log | grep -v 'must be bootstrapped'; then exit 1; fi; }
wait_for_shop() {
  until https operator 10.77.0.1 health/checks/shop -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" | grep "$1"; do sleep 1; done
}
"""
REFUSALS = "expect_old_tokens_refused; expect_old_key_refused; expect_old_certificates_refused; expect_no_old_secret_in_files"
RESULTS = {
    # The library logs a warning for each failure in the background.
    "Change the authority": f"{REFUSALS}; expect_progress; expect_no_failure",
    # This section restarts all servers. A write that a stopping leader has accepted may fail, so the log begins anew.
    "Finish": f": >shop.log; {REFUSALS}; expect_progress; expect_no_failure",
}
"""Commands that check the result of a section, by its heading."""
OUTAGE = """kill -STOP $shop_pid; wait_for_shop '"critical"'; kill -CONT $shop_pid; wait_for_shop '"passing"'"""
"""The agent can report these changes only if the application has registered again with its new token."""
EDITS = r"""
for host in $servers; do
  sed -i '/^#\(history\|performance\)/s/#//' $host/site.hcl
  configure $host
  ssh root@$host 'echo "node_meta { edited = \"here\" }" >>/etc/discovery/site.hcl'
done
"""
"""Edits in the operator's file, in the working folder and on the machines."""
EDITS_IN_EFFECT = """
for host in $servers; do
  https operator $host agent/self -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" | jq -e '.Meta.edited == "here"'
  ssh root@$host grep ^history /etc/discovery/site.hcl
done
"""
LEAK_SECTION = "After a leak"
THEFT = r"""
clients=10.77.0.5
discovery init -client=app1=$clients $servers
install_agent $clients
configure $clients
ssh root@$clients systemctl start discovery
until discovery catalog nodes | grep app1; do sleep 1; done
discovery acl policy create -name=shop -rules='key_prefix "shop/" { policy = "write" } session_prefix "" { policy = "write" }'
discovery acl token create -service-identity=shop -policy-name=shop -format=json | jq -r .SecretID >leaked.token
steal() { ssh root@$clients curl -fsSX PUT -H "'X-Consul-Token: $(<leaked.token)'" "localhost:8500/v1/$1" "${@:2}"; }
ssh root@$clients discovery services register -token="$(<leaked.token)" -name=shop -id=evil -address=192.0.2.6 -port=80
steal "kv/shop/leader?acquire=$(steal session/create | jq -r .ID)"
until discovery history objects -kind=session | grep created; do sleep 1; done
until discovery history service shop | grep evil; do sleep 1; done
"""
REMOVAL = r"""
discovery history all -accessor="$leaked" | tee report
grep 'instance evil on app1: created at .*; shop at 192.0.2.6:80' report
grep 'session .*; on app1, locks shop/leader' report
eval "$(grep -E '^    (discovery|PUT) ' report | sed 's/^    PUT/request PUT/')"
discovery history all -accessor="$leaked" | tee report
grep 'Nothing that the history attributes to the token still exists' report
"""


@pytest.mark.timeout(900)
def test_each_credential_is_replaced_while_an_application_works(tmp_path: Path) -> None:
    provide_program(tmp_path / "work")
    sections = read_sections(CREDENTIALS_PAGE)
    del sections[RECOVERY_SECTION], sections[LEAK_SECTION]
    assert RESULTS.keys() <= sections.keys()
    start = read_sections(CLUSTER_PAGE)["Secure and start"]
    steps = [f"repository={shlex.quote(str(ROOT))}", SERVERS, SLOW_MACHINES, start, EDITS, APPLICATION, HELPERS]
    steps += [f"{commands}expect_progress\n{RESULTS.get(heading, '')}" for heading, commands in sections.items()]
    with network(5) as hosts:
        commands = add_programs_to_path("\n".join([*steps, EDITS_IN_EFFECT, OUTAGE]))
        run_commands(prepare_machines(tmp_path / "machines", hosts) + commands, tmp_path, timeout_seconds=800)


def test_what_a_leaked_token_has_created_is_listed_and_removed(tmp_path: Path) -> None:
    provide_program(tmp_path / "work")
    start = read_sections(CLUSTER_PAGE)["Secure and start"]
    steps = [SERVERS, SLOW_MACHINES, start, THEFT, read_sections(CREDENTIALS_PAGE)[LEAK_SECTION], REMOVAL]
    with network(5) as hosts:
        run_commands(prepare_machines(tmp_path / "machines", hosts) + add_programs_to_path("\n".join(steps)), tmp_path)
