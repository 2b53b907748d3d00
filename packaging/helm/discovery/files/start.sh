# Starts an agent, but never with the data of another cluster.
# A folder belongs to the secrets if it was started with their gossip key before, or got that key in a rotation.
set -eu
root=$CONSUL_DATA_DIR
key=$(cat "$CONSUL_CONFIG_DIR"/*.hcl | sed -n 's/^ *encrypt *= *"\([^"]*\)".*/\1/p' | tail -n 1)
hash=$(echo "$key" | sha256sum | cut -c 1-16)

fits() {
    case $(cat "$1/serf/local.keyring" 2>/dev/null) in *\""$key"\"*) return ;; esac
    grep -qs "$hash" "$1/key-hashes"
}

# Earlier charts wrote no hashes, and the key may have been rotated.
is_upgraded() {
    [ "$INSTALLATION" = upgraded ] && [ ! -e "$root/key-hashes" ]
}

if [ "$ROLE" = server ]; then
    if [ -e "$root/serf" ] && ! fits "$root" && ! is_upgraded; then
        echo "This volume has the data of a cluster whose gossip key is not the one in the secret. Nothing was changed." \
            "To keep the data, restore the secrets of that cluster, or after a rotation put the current key into the secrets." \
            "To start an empty cluster, delete the volumes of all servers. See \"Uninstall\" in docs/kubernetes.md." >&2
        exit 1
    fi
else
    # The folders of other clusters stay, because their secrets may have been replaced by mistake.
    CONSUL_DATA_DIR=$root/$INSTALLATION-$hash
    for folder in "$root/$INSTALLATION"-*; do
        if fits "$folder"; then CONSUL_DATA_DIR=$folder; fi
    done
    case $INSTALLATION in
    upgraded | kept) if [ -e "$root/serf" ] && { fits "$root" || is_upgraded; }; then CONSUL_DATA_DIR=$root; fi ;;
    esac
    [ -d "$CONSUL_DATA_DIR" ] || mkdir -m 700 "$CONSUL_DATA_DIR"
fi
# The agent reports a full disk itself.
grep -qs "$hash" "$CONSUL_DATA_DIR/key-hashes" || echo "$hash" >>"$CONSUL_DATA_DIR/key-hashes" || true
exec docker-entrypoint.sh "$@"
