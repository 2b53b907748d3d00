# Run by tests/release/docs/test_upgrade.py
install_agent() {
    scp current/discovery_*.deb "root@$1:/var/cache/discovery.deb"
    ssh "root@$1" dpkg --install /var/cache/discovery.deb
}
install_release() {
    scp "$2"/discovery_*.deb "root@$1:/var/cache/discovery.deb"
    ssh "root@$1" 'systemctl stop discovery && dpkg --install /var/cache/discovery.deb && systemctl start discovery'
    [ "$1" = 10.0.0.5 ] || retry "discovery operator autopilot health -http-addr=https://$1:8501 | grep 'Failure Tolerance: 1'"
}
expect_release() {
    retry "test \$(discovery members | grep -c 'alive .* discovery-$1 ') = 4"
    test "$(discovery operator raft list-peers | grep -c ' true ')" = 3
    test "$(discovery kv get app/color)" = blue
}
servers="10.0.0.1 10.0.0.2 10.0.0.3"
discovery init $servers >init.log
for host in $servers; do start_agent "$host" "$host"; done
start_agent client 10.0.0.5
#: after $ . operator/env.sh
retry 'discovery operator autopilot health | grep "Failure Tolerance: 1"'
discovery kv put app/color blue
expect_release "$current_version"
#: after ## Perform a rolling upgrade
for host in 10.0.0.2 10.0.0.3 10.0.0.5; do install_release "$host" .; done
expect_release "$next_version"
#: after ## Roll back
for host in $servers 10.0.0.5; do install_release "$host" current; done
expect_release "$current_version"
