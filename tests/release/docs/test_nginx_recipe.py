"""The guide's recipe for nginx under faults. Its scenario has already added unusable instances and one with IPv6."""

from pathlib import Path

import pytest

from .machines import run_on_machines
from .pages import DOCS, needs_namespaces, read_scenario, read_sections
from .steps import read_setup

pytestmark = [needs_namespaces, pytest.mark.long]

PAGE = DOCS / "guides/load-balancers.md"
FAULTS = r"""
file=/etc/nginx/conf.d/web-upstream.conf
count_reloads() { grep -c ': reconfiguring' "$HOME/nginx.log"; }
reports() { curl -fs -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" localhost:8500/v1/agent/checks | jq -e --arg status "$1" \
    'any(.ServiceName == "watch-web-upstream-conf" and .Status == $status)'; }
is_idle() { test ! -e /etc/nginx/conf.d/.web-upstream.conf.watch/changed && reports passing; }

# A service that is really empty
discovery maint -enable
retry 'lists "127.0.0.1:1 down"'
retry 'curl -sI localhost | grep 502'
discovery maint -disable
retry 'reaches app1'

# A failed check
echo broken >/etc/nginx/conf.d/other
discovery maint -disable -service=web2
retry '{ discovery status || true; } | grep watch-web-upstream-conf'
retry 'lists "10.0.0.5:8080 [fd00::5]:8086"'
reaches app1
rm /etc/nginx/conf.d/other
retry 'reaches "app1 app2"'
retry is_idle

# Twenty new instances
before=$(count_reloads)
for port in {9001..9020}; do register "{\"Name\": \"web\", \"ID\": \"web-$port\", \"Port\": $port}"; done
retry 'test $(grep -c server $file) = 23 && test $(count_reloads) -gt $before'
retry is_idle
test "$(count_reloads)" = $((before + 1))

# Loss of all servers, and their return without data
cp $file expected
ssh root@10.0.0.1 systemctl stop discovery
retry 'reports critical'
ssh root@10.0.0.1 'rm -r /var/lib/discovery/* && systemctl start discovery'
retry 'grep -E "code: 403|new cluster" "$HOME/watch.log"'
cmp $file expected
nginx -t
retry 'reaches "app1 app2"'
"""


def test_nginx_keeps_a_working_configuration(tmp_path: Path) -> None:
    recipe = read_sections(PAGE)["nginx with dynamic ports"]
    run_on_machines(f'{read_setup(read_scenario(PAGE))}nginx -e "$HOME/nginx.log"\n{recipe}{FAULTS}', tmp_path)
