# Creates the policy and the token of the catalog sync. The servers create tokens from their settings only in a new cluster.
# Also deregisters the node that the sync no longer updates. NODE is the current one, and is empty if the sync is disabled.
set -euo pipefail
umask 077
cd "$(mktemp -d)"
files=/etc/discovery
sed -n 's/^ *initial_management *= *"\([^"]*\)".*/X-Consul-Token: \1/p' $files/server/*.hcl >management
echo "X-Consul-Token: $(<$files/sync/token)" >sync
[[ -s management ]] || { echo "The secret of the servers lacks acl.tokens.initial_management. Add it." >&2 && exit 1; }

# Arguments: the file with the token, the path, and options of curl.
request() {
    curl --silent --show-error --fail --noproxy '*' --max-time 30 --header "@$1" "${@:3}" \
        --cacert $files/tls/ca.pem --cert $files/tls/agent.pem --key $files/tls/agent-key.pem "https://$SERVERS:8501/v1/$2"
}

until request management acl/policies --output policies; do
    echo "Waiting for a leader that accepts the management token in the secret of the servers."
    sleep 3
done
# The description of the policy has a hash of the last secret that got a token, so that an upgrade does not undo a revocation.
description="Catalog sync of the Helm chart, for the secret $(sha256sum <$files/sync/token | cut -c1-16)"
previous=$(jq -r '.[] | select(.Name == "kubernetes-sync") | .Description' policies)
id=$(jq -r '.[] | select(.Name == "kubernetes-sync") | "/" + .ID' policies)

# Arguments: the description and the rules.
write_policy() {
    jq -n --arg text "$1" --arg rules "$2" '{Name: "kubernetes-sync", Description: $text, Rules: $rules}' >body
    id=/$(request management "acl/policy$id" --request PUT --data-binary @body | jq -r .ID)
}

old=${id:+$(request management "acl/policy$id" | jq -r '.Rules | capture("^node \"(?<name>[^\"]+)\"").name')}
if [[ $old && ${old,,} != "${NODE,,}" ]]; then
    # A pod that still runs must not register the node again. The name stays in the rules, in case this Job is repeated.
    write_policy "$previous" "node \"$old\" { policy = \"read\" }"
    request management "catalog/node/$old" --output node
    if jq -e '.Node.Meta["external-k8s-cluster"]' node >/dev/null; then
        jq '{Node: .Node.Node}' node >body
        request management catalog/deregister --request PUT --data-binary @body --output /dev/null
        echo "Deregistered the node $old, which the catalog sync no longer updates."
    fi
fi
write_policy "$previous" "$RULES"
[[ $NODE ]] || { echo "The catalog sync is disabled, and its token has no permissions." && exit; }
if ! request sync acl/token/self --output /dev/null 2>/dev/null; then
    if [[ $previous == "$description" ]]; then
        echo "The token of the catalog sync has been deleted. For a new one, delete its Kubernetes secret and upgrade the release."
        exit
    fi
    jq -R '{SecretID: ., Description: "Catalog sync of the Helm chart", Policies: [{Name: "kubernetes-sync"}]}' $files/sync/token >body
    request management acl/token --request PUT --data-binary @body --output /dev/null
fi
write_policy "$description" "$RULES"
echo "The token of the catalog sync exists."
