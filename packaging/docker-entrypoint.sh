#!/bin/sh
# Entry point of the container image. It accepts the same commands and variables as Consul's image.
set -eu

data_dir=${CONSUL_DATA_DIR:-/consul/data}
config_dir=${CONSUL_CONFIG_DIR:-/consul/config}
user=${CONSUL_UID:-$(id -u consul)}
group=${CONSUL_GID:-$(id -g consul)}

log() {
    echo "==> $1" >&2
}

find_address() {
    address=$(ip -brief -4 address show dev "$2" | awk '{ sub("/.*", "", $3); print $3; exit }')
    if [ -z "$address" ]; then
        log "$1 is \"$2\", expected an interface with an IPv4 address. The container has: $(cd /sys/class/net && echo *)"
        exit 1
    fi
    echo "$address"
}

can_change_user() {
    [ "$(id -u)" = 0 ] && [ -z "${CONSUL_DISABLE_PERM_MGMT+set}" ]
}

# A read-only mount keeps its owner. If the agent then lacks a permission, it reports that itself.
give_to_user() {
    if can_change_user && [ "$(stat -L -c %u "$1")" != "$user" ]; then
        chown "$user:$group" "$1" 2>/dev/null || true
    fi
}

# The JSON may contain tokens, so only the agent's user can read the file.
write_local_config() {
    (umask 077 && printf '%s\n' "$CONSUL_LOCAL_CONFIG" >"$1") && give_to_user "$1"
}

# The first process must collect the orphaned processes of script checks.
run() {
    [ $$ != 1 ] || set -- tini -- "$@"
    if can_change_user; then
        [ -z "${CONSUL_ALLOW_PRIVILEGED_PORTS+set}" ] || set -- --inh-caps=+net_bind_service --ambient-caps=+net_bind_service "$@"
        HOME=$(getent passwd "$user" | cut -d: -f6)
        set -- setpriv --reuid="$user" --regid="$group" --clear-groups "$@"
    fi
    exec "$@"
}

# The request needs a leader, but no token. An agent with a client address of its own does not listen on the loopback address.
if [ "${1:-}" = healthcheck ]; then
    consul catalog nodes -service=consul && exit
    [ -z "${CONSUL_HTTP_ADDR:-}" ] || exit 1
    address=$(find_address CONSUL_CLIENT_INTERFACE "${CONSUL_CLIENT_INTERFACE:-eth0}")
    exec consul catalog nodes -service=consul "-http-addr=$address:8500"
fi

[ $# -gt 0 ] || set -- agent -dev -client 0.0.0.0

extra_config=
if [ -n "${CONSUL_LOCAL_CONFIG:-}" ] && ! write_local_config "$config_dir/local.json" 2>/dev/null; then
    extra_config=$(mktemp --suffix=.json)
    write_local_config "$extra_config"
fi

# As in Consul's image, `consul agent` with its own files or data directory gets no further flags.
adds_flags=yes
case $1 in
consul | discovery)
    shift
    case " $*" in *-config-dir* | *-config-file* | *-data-dir*) adds_flags= ;; esac
    ;;
agent | -v | -version | --version | -h | -help | --help) ;;
-*) set -- agent "$@" ;;
*)
    # As in etcd's image, this command keeps the user of the container.
    if [ "$1" = etcd ] || ! consul --help | awk '/^ / { print $1 }' | grep -qxF -e "$1"; then
        # A shell does not pass signals on, so they go to its whole process group.
        [ $$ != 1 ] || set -- tini -g -- "$@"
        exec "$@"
    fi
    ;;
esac

if [ "${1:-}" = agent ]; then
    shift
    # Each flag is put first, so that those of the command override it.
    [ -z "$extra_config" ] || set -- "-config-file=$extra_config" "$@"
    if [ -n "$adds_flags" ]; then
        if [ -n "${CONSUL_BIND_INTERFACE:-}" ]; then
            address=$(find_address CONSUL_BIND_INTERFACE "$CONSUL_BIND_INTERFACE")
            set -- "-bind=$address" "$@"
        fi
        if [ -n "${CONSUL_CLIENT_INTERFACE:-}" ]; then
            address=$(find_address CONSUL_CLIENT_INTERFACE "$CONSUL_CLIENT_INTERFACE")
            set -- "-client=$address" "$@"
        fi
        set -- "-data-dir=$data_dir" "-config-dir=$config_dir" "$@"
    fi
    set -- agent "$@"
fi

for folder in "$data_dir" "$config_dir"; do
    mkdir -p "$folder"
    give_to_user "$folder"
done
run consul "$@"
