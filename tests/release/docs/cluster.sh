# Functions with which a scenario starts a cluster from `discovery init`. machines.py has the names and addresses of the machines.

install_agent() {
    ssh "root@$1" 'useradd --system --user-group discovery && install -d -m 750 -g discovery /etc/discovery'
    scp --remove-destination "$MACHINES/program" "root@$1:/usr/bin/discovery"
    scp "$MACHINES/discovery.service" "root@$1:/usr/lib/systemd/system/"
}

# Usage: start_agent DIRECTORY ADDRESS. Copy generated files to a machine, and start its agent.
start_agent() {
    install_agent "$2"
    sh operator/copy.sh "$1" "root@$2" /etc/discovery
    ssh "root@$2" 'chgrp -R discovery /etc/discovery && chmod -R g=rX,o= /etc/discovery && systemctl start discovery'
}

# Usage: [servers="ADDRESS..."] [clients="ADDRESS..."] [server_hcl=TEXT] [client_hcl=TEXT] start_cluster [FLAG OF INIT...]
# The default is one server, and a client agent on app1. The shell then uses that client agent, with the management token.
start_cluster() {
    local host starts=()
    : "${servers:=10.0.0.1}" "${clients:=10.0.0.5}"
    discovery init "$@" $servers >init.log
    echo "${client_hcl:-}" >>client/site.hcl
    for host in $servers; do
        echo "${server_hcl:-}" >>"$host/site.hcl"
        start_agent "$host" "$host" &
        starts+=($!)
    done
    for host in $clients; do
        start_agent client "$host" &
        starts+=($!)
    done
    for start in "${starts[@]}"; do wait "$start"; done
    export CONSUL_HTTP_TOKEN=$(<operator/management.token)
    retry "test \$(discovery catalog nodes | wc -l) = $(wc -w <<<"heading $servers $clients")"
}

. "${BASH_SOURCE[0]%/*}/workstation.sh"
