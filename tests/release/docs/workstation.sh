# Functions for the scenarios of pages whose commands run in the cluster directory on an operator's workstation.
repository=$(realpath "${BASH_SOURCE[0]%/*}/../../..")

# Build the Debian package in the current directory. It runs the source tree, because the real bundle needs downloads.
# tests/release/packaging runs the real package.
build_package() {
    local contents=$(mktemp -d -p "$scratch")
    cp "$MACHINES/program" "$contents/discovery"
    cp "$MACHINES/discovery.service" "$repository/LICENSE" "$contents"
    chmod 755 "$contents"
    "$repository/packaging/debian/build-package" "$contents" 1.0.0 .
}

# Usage: [server_hcl=TEXT] start_servers [FLAG OF INIT...]. Start three servers, set `servers`, and source operator/env.sh.
start_servers() {
    local host start starts=()
    servers="10.0.0.1 10.0.0.2 10.0.0.3"
    discovery init "$@" $servers >init.log
    for host in $servers; do
        start_server "$host" &
        starts+=($!)
    done
    for start in "${starts[@]}"; do wait "$start"; done
    . operator/env.sh
    wait_until_healthy
}

start_server() {
    if [ "${server_hcl:-}" ]; then echo "$server_hcl" >"$1/test.hcl"; fi
    start_agent "$1" "$1"
}

# Start app1 with a directory of its own, and set `clients`.
start_client() {
    clients=10.0.0.5
    discovery init -client=app1=$clients $servers >>init.log
    start_agent $clients $clients
    retry 'discovery catalog nodes | grep app1'
}

# Usage: copy_files ADDRESS. Copy a machine's directory to it.
copy_files() {
    sh operator/copy.sh "$1" "root@$1" /etc/discovery
    ssh "root@$1" 'chgrp -R discovery /etc/discovery && chmod -R g=rX,o= /etc/discovery'
}

# Usage: add_web_service ADDRESS. Start a web server, and register it with a file and a token of its own.
add_web_service() {
    ssh "root@$1" 'cd /opt && exec python3.15 -m http.server 8081' &>/dev/null &
    cat >"$1/web.hcl" <<END
service {
  name  = "web"
  port  = 8081
  token = "$(discovery acl token create -service-identity=web -format=json | jq -r .SecretID)"
  check { http = "http://127.0.0.1:8081/", interval = "1s" }
}
END
    copy_files "$1"
    ssh "root@$1" systemctl reload discovery
    retry "ssh root@$1 dig @127.0.0.1 -p 8600 +short web.service.consul | grep -x $1"
}

power_off() {
    local host
    for host; do ssh "root@$host" systemctl poweroff --force --force; done
}

# Usage: reinstall ADDRESS... Bring back machines that were powered off, without the agent and its files.
reinstall() {
    local host
    for host; do
        ssh "root@$host" 'dpkg --purge discovery && userdel --force discovery &&
            rm -rf /etc/discovery /var/lib/discovery /usr/bin/discovery && ip link set eth0 up'
    done
}

# Usage: wait_until_healthy [ADDRESS]. Wait until the cluster tolerates a failure, as seen through any server or the given one.
wait_until_healthy() {
    retry "discovery operator autopilot health ${1:+-http-addr=https://$1:8501} -format=json |
        jq -e '.Healthy and .FailureTolerance > 0'"
}

https() {
    curl -sS --cacert "$CONSUL_CACERT" --cert "$CONSUL_CLIENT_CERT" --key "$CONSUL_CLIENT_KEY" "$@"
}

# Usage: call_api ADDRESS PATH [TOKEN]. Print a server's response.
call_api() {
    https --fail -H "X-Consul-Token: ${3:-$CONSUL_HTTP_TOKEN}" "https://$1:8501/v1/$2"
}

# Usage: has_voters NODE...
has_voters() {
    test "$(discovery operator raft list-peers | awk '$5 == "true" { print $1 }' | sort | xargs)" = "$*"
}

# Usage: is_passing_at_client SERVICE. Look a service up through app1, with a read that needs the leader.
is_passing_at_client() {
    ssh root@10.0.0.5 curl -s -H @- "'localhost:8500/v1/health/service/$1?passing&consistent'" \
        <<<"X-Consul-Token: $CONSUL_HTTP_TOKEN" | jq -e 'length == 1'
}
