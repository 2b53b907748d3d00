"""Twelve years in the life of the cluster of docs/operations/deploy.md, with the mesh and `auto_encrypt`.

Each `discovery` process runs with libfaketime, which adds the seconds in one file to its clocks. The test increases that number
to jump to shortly before each deadline, and past it. The monotonic clock jumps together with the calendar, so each timer fires
that would have fired in the meantime. All other programs, such as `curl` and `date`, keep the real time.
"""

import os
from pathlib import Path

import pytest

from .machines import run_on_machines
from .pages import CREDENTIALS_PAGE, DOCS, needs_namespaces, read_sections
from .steps import list_steps

LIBRARY = next(Path(os.environ.get("LIBFAKETIME_ROOT", "/")).glob("usr/lib/*/faketime/libfaketimeMT.so.1"), None)

pytestmark = [
    pytest.mark.long,
    needs_namespaces,
    pytest.mark.skipif(LIBRARY is None, reason="libfaketime is neither installed nor unpacked in LIBFAKETIME_ROOT"),
]

HELPERS = r"""
hour=3600 day=86400 retry_seconds=180
repeat() {
  local limit=$((SECONDS + 180))
  until "$@"; do ((SECONDS < limit)) || exit 1; sleep 1; done
}
now() { echo $(($(date +%s) + $(<offset))); }
has_time() {
  test "$(date +%s -d "$(ssh "root@$1" curl -so /dev/null -w '%header{date}' localhost:8500/v1/none)")" -ge "$2"
}
set_clocks() {
  test "$1" -gt "$(now)"
  echo "+$(($1 - $(date +%s)))" >offset.new
  mv offset.new offset
}
jump_to() {
  set_clocks "$1"
  for host in $servers $clients; do repeat has_time "$host" "$1"; done
}
get() { ssh "root@$1" curl -fsS -m 20 -H "'X-Consul-Token: ${3:-$CONSUL_HTTP_TOKEN}'" "'localhost:8500/v1/$2'"; }
matches() { get "$1" "$2" | jq -e "$3" >/dev/null; }
end_of() { date +%s -d "$(openssl x509 -noout -enddate | cut -d= -f2)"; }
read_end() {
  case $1 in
  certificates) end_of <$server/tls/agent.pem ;;
  authority) end_of <$server/tls/ca.pem ;;
  root) repeat get $server connect/ca/roots?stale | jq -r '.Roots[] | select(.Active).RootCert' | end_of ;;
  esac
}
ends_after() { test "$(read_end $1)" -gt $2; }

has_new_leaf() { test "$(get $clients agent/connect/ca/leaf/api | jq -r .CertPEM | end_of)" -gt $(($(now) + 2 * day)); }
has_agent_certificate_for_days() {
  matches $clients agent/metrics \
    'any(.Gauges[]; (.Name | endswith("days_left")) and .Labels.file == "auto_encrypt" and .Value > '$1')'
}
expect_working() {
  repeat has_agent_certificate_for_days 0
  repeat matches $clients 'kv/kept?consistent' '.[0].Value | @base64d == "since the first day"'
  repeat ssh root@$clients curl -fsS -m 20 -o /dev/null 127.0.0.1:9191
  repeat discovery kv put written "$(now)"
  wait_until_healthy
}

# Give promtool the current metrics of a server as constant series, and compare the alerts about deadlines with the argument.
expect_alerts() {
  repeat get $server 'agent/metrics?format=prometheus' | grep -E '^consul_(tls|mesh|acl_token_days)_' |
    jq -Rn --arg expected "$1" '{
    rule_files: ["prometheus/agent-alerts.yml"],
    tests: [{
      interval: "1m",
      input_series: [inputs | capture("(?<name>\\w+)({(?<labels>.*)})? (?<value>\\S+)$")
        | {series: "\(.name){job=\"discovery\",\(.labels // "")}", values: "\(.value)+0x20"}],
      promql_expr_test: [{
        expr: "group by (alertname) (ALERTS{alertstate=\"firing\",alertname=~\".*Expiring\"})",
        eval_time: "15m",
        exp_samples: [$expected | splits(" ") | select(. != "") | {labels: "{alertname=\"\(.)\"}", value: 1}]
      }]
    }]
  }' >alert-test.yml
  promtool test rules alert-test.yml
}
read_findings() {
  { ssh root@$server CONSUL_HTTP_TOKEN=$CONSUL_HTTP_TOKEN discovery doctor -config-dir=/etc/discovery -format=json || true; } |
    jq -r '.[] | select(.Topic == "'${1:-certificates}'" and .Level != "ok") | "\(.Level): \(.Text) \(.Action)"'
}
expect_finding() { read_findings ${2:-} | tee -a findings.log | grep -E "$1"; }
# A jump lets the certificate of the client agent expire, and a server reports a failed handshake for five minutes.
has_no_finding() { findings=$(read_findings | sed '/cannot use this server/d') && test -z "$findings"; }
expect_no_announcement() {
  repeat has_no_finding
  repeat expect_alerts ''
  repeat matches $clients agent/metrics 'all(.Gauges[] | select(.Name | endswith("certificate.days_left")); .Value > 0)'
}
"""

SET_UP = rf"""
server=10.0.0.1 clients=10.0.0.5
# libfaketime names its shared memory after the process ID, which is unique only in the namespaces of this test.
mount -t tmpfs tmpfs /dev/shm
for host in 10.0.0.1 10.0.0.2 10.0.0.3 $clients; do ssh root@$host mount -t tmpfs tmpfs /dev/shm; done
echo +0 >offset
# Without NO_FAKE_STAT, each jump would change the modification time of all files, and the agents would load them again.
variables="LD_PRELOAD={LIBRARY} FAKETIME_TIMESTAMP_FILE=$PWD/offset FAKETIME_CACHE_DURATION=1 NO_FAKE_STAT=1"
sed -i "s|exec env|& $variables|" "$MACHINES/program"
discovery() {{ "$MACHINES/program" "$@"; }}
server_hcl='auto_encrypt {{ allow_tls = true }}
performance {{ raft_multiplier = 5 }}
backup {{ retain = 5 }}' start_servers -history-prefix=config/
"""

APPLICATION = r"""
started=$(now)
discovery init -client=$clients $servers
echo 'tls { defaults { cert_file = "", key_file = "" } }' >>$clients/site.hcl
echo 'auto_encrypt { tls = true }' >$clients/auto-encrypt.hcl
create_token() { discovery acl token create -format=json "$@" | jq -r .SecretID; }
mesh_token=$(create_token -service-identity=api -service-identity=web)
cat >$clients/api.hcl <<END
service {
  name  = "api"
  port  = 8080
  token = "$mesh_token"
  connect { sidecar_service {} }
}
END
start_agent $clients $clients
discovery intention create web api
discovery kv put kept 'since the first day'
ssh root@$clients 'cd /opt && exec python3.15 -m http.server 8080' &>/dev/null &
repeat get $clients agent/connect/ca/leaf/api >/dev/null
repeat ssh root@$clients CONSUL_HTTP_TOKEN=$mesh_token discovery connect proxy -sidecar-for api &>api-proxy.log &
ssh root@$clients CONSUL_HTTP_TOKEN=$mesh_token discovery connect proxy -service web -upstream api:9191 &>web-proxy.log &
expect_working
"""

FIRST_MONTHS = r"""
expiring_token=$(create_token -service-identity=batch -expires-ttl=90d)
token_end=$(($(now) + 90 * day))
discovery kv put config/color blue
discovery kv put config/color green
has_old_value() { discovery kv history config/color | grep blue; }
has_lost_old_value() { rows=$(discovery kv history config/color) && [[ $rows == *green* && $rows != *blue* ]]; }
repeat has_old_value

# Certificates that last 72 hours are renewed after at most 90 % of that time.
jump_to $((started + 66 * hour))
repeat has_new_leaf
repeat has_agent_certificate_for_days 2
jump_to $((started + 73 * hour))
expect_working

jump_to $((started + 29 * day))
repeat has_old_value
jump_to $((started + 31 * day))
repeat has_lost_old_value

expect_alerts ''
jump_to $((token_end - 30 * day + 1))
expect_alerts DiscoveryTokenExpiring
repeat expect_finding '^warning: A long-lived token .* expires in 30.0 days' tokens
jump_to $((started + 90 * day - hour))
repeat get $server acl/token/self $expiring_token
jump_to $((started + 90 * day + hour))
expect_working
is_refused() { { get $server acl/token/self $1 2>&1 || true; } | grep 'error: 403'; }
repeat is_refused $expiring_token
"""

YEARS = r"""
declare -A alert=([certificates]=DiscoveryCertificateExpiring [authority]=DiscoveryCertificateExpiring)
alert[root]=DiscoveryMeshRootExpiring
declare -A finding=([certificates]='agent.pem .*tls cert renew' [authority]='ca.pem .*Rotate the CA')
finding[root]='(root of the mesh|mesh root.*) .*Rotate'
declare -A renewals=()
while (($(now) < started + 12 * 365 * day)); do
  read -r end kind < <(for each in certificates authority root; do echo "$(read_end $each) $each"; done | sort -n)
  renewals[$kind]=$((${renewals[$kind]:-0} + 1))
  if ((renewals[$kind] == 1)); then
    jump_to $((end - 31 * day))
    expect_no_announcement
  fi
  jump_to $((end - 30 * day))
  expect_alerts "${alert[$kind]}"
  if ((renewals[$kind] == 1)); then
    repeat expect_finding "^warning: .*${finding[$kind]}"
    expect_working
  fi
  wait_until_healthy
  renew_$kind
  repeat ends_after $kind $((end + 300 * day))
  if ((renewals[$kind] == 1)); then
    jump_to $((end + hour))
    expect_working
    expect_no_announcement
  fi
done
((renewals[certificates] >= 10 && renewals[authority] == 2 && renewals[root] == 1))
expect_working
# Seconds since 1970 no longer fit into a signed 32-bit number.
(($(now) > 2 ** 31))
repeat ssh root@$clients dig @127.0.0.1 -p 8600 +short api.service.consul | grep -x $clients
"""

BACKUPS = r"""
list_backups() { ssh root@$1 'ls /var/lib/discovery/backups/*.snap'; }
has_backup_of_today() { list_backups $1 | grep "$(date -u -d "@$(now)" +%Y%m%d)T"; }
has_all_backups() { test "$(list_backups $1 | wc -l)" = 5; }
jump_to $((($(now) / day + 1) * day))
jump_to $(($(now) + 2 * hour))
for host in $servers; do repeat has_backup_of_today $host; repeat has_all_backups $host; done
"""

OUTAGES = r"""
switch_off_until() {
  for host in $clients $servers; do ssh root@$host systemctl stop discovery; done
  set_clocks $1
  for host in $servers $clients; do ssh root@$host systemctl start discovery; done
}
switch_off_until $(($(read_end certificates) + day))
repeat expect_finding '^error: .*agent.pem .* expired'
matches $server status/leader '. == ""'
recover_certificates
expect_working
expect_no_announcement

switch_off_until $(($(read_end root) + day))
repeat expect_finding '^error: .*ca.pem .* expired'
recover_authority
recover_certificates
repeat expect_finding '^error: .*(root of the mesh|mesh root.*) expired'
renew_root
expect_working
repeat has_new_leaf
"""


def read_procedures() -> str:
    """Return shell functions with the commands that the pages give for each renewal."""
    sections = read_sections(CREDENTIALS_PAGE)
    new_ca, renew, rest = sections["Recover from expired certificates"].partition("discovery tls cert renew")
    functions = {
        "renew_certificates": sections["Renew certificates"],
        "renew_authority": sections["Rotate the CA"],
        "renew_root": read_root_rotation(),
        "recover_authority": new_ca,
        "recover_certificates": renew + rest,
    }
    return sections["Before you start"] + "".join(f"{name}() {{\n{body}}}\n" for name, body in functions.items())


def read_root_rotation() -> str:
    """Return the commands that rotate the mesh root certificate, without the page's expected output."""
    section = (DOCS / "mesh/ca.md").read_text().split("\n## Rotate")[1].split("\n## ")[0]
    return "".join(f"{step.command}\n" for step in list_steps(section))


@pytest.mark.timeout(1900)
def test_cluster_passes_all_deadlines_of_twelve_years(tmp_path: Path) -> None:
    steps = [HELPERS, SET_UP, read_procedures(), APPLICATION, FIRST_MONTHS, YEARS, BACKUPS, OUTAGES]
    run_on_machines("\n".join(steps), tmp_path, host=None, timeout_seconds=1800)
