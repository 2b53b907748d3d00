# Starts an agent, but never with the data of another cluster.
# A directory belongs to the secrets if it was started with their gossip key before, or got that key in a rotation.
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
            "To start an empty cluster, delete the volumes of all servers. See \"Uninstall\" in docs/kubernetes/helm.md." >&2
        exit 1
    fi
else
    # The directories of other clusters stay, because their secrets may have been replaced by mistake.
    CONSUL_DATA_DIR=$root/$INSTALLATION-$hash
    prefix=$INSTALLATION-
    # These two mean that the servers have data, but that the ID of their installation is unknown.
    if [ "$INSTALLATION" = upgraded ] || [ "$INSTALLATION" = kept ]; then
        prefix=
        if [ -e "$root/serf" ] && { fits "$root" || is_upgraded; }; then CONSUL_DATA_DIR=$root; fi
    fi
    for file in $(ls -tr "$root/$prefix"*/key-hashes 2>/dev/null); do
        if fits "${file%/*}"; then CONSUL_DATA_DIR=${file%/*}; fi
    done
    [ -d "$CONSUL_DATA_DIR" ] || mkdir -m 700 "$CONSUL_DATA_DIR"
fi
# The agent reports a full disk itself.
grep -qs "$hash" "$CONSUL_DATA_DIR/key-hashes" || echo "$hash" >>"$CONSUL_DATA_DIR/key-hashes" || true
exec docker-entrypoint.sh "$@"
