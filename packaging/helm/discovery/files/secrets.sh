# "setup" creates the secrets that are missing, with "discovery init". "renew" only renews the certificates in them.
# The secrets of a cluster are never replaced, and each step is one request, so a run can continue one that was interrupted.
set -euo pipefail
umask 077
cd "$(mktemp -d)"
account=/var/run/secrets/kubernetes.io/serviceaccount
host=$KUBERNETES_SERVICE_HOST
[[ $host != *:* ]] || host=[$host]
core=api/v1/namespaces/$NAMESPACE
# "renew" may read no secret with the management token, so it has a copy of the CA without cluster.json.
authority=$RELEASE-ca
[[ $1 == renew ]] || authority=$RELEASE-authority
tls_secrets=("$SERVER_SECRET-tls" "$CLIENT_SECRET-tls" "$RELEASE-operator-tls" "$RELEASE-prometheus")

# The Job does not try again after this exit code.
refuse() {
    echo "$* Nothing was changed. To continue, run \"helm upgrade --install\". See \"Uninstall\" in docs/kubernetes/helm.md." >&2
    exit 3
}

# Writes the response to the file "response". Only a missing object returns 1: any other failure ends the script.
request() {
    local method=$1 path=$2 status
    status=$(curl --silent --show-error --noproxy '*' --max-time 30 --retry 5 --retry-connrefused --cacert $account/ca.crt \
        --header @<(echo "Authorization: Bearer $(<$account/token)") --output response --write-out '%{http_code}' \
        --request "$method" "${@:3}" "https://$host:$KUBERNETES_SERVICE_PORT/$path") || exit 1
    case $method$status in
    *20[01]) ;;
    GET404) return 1 ;;
    *) echo "$method $path returned status $status: $(jq -r .message response)" >&2 && exit 1 ;;
    esac
}

exists() {
    request GET "$core/secrets/$1"
}

create_uuid() {
    tr -d '\n' </proc/sys/kernel/random/uuid
}

read_key() {
    jq -r --arg key "$1" '.data[$key] // ""' response | base64 -d
}

# Arguments: the name of the secret, and its files.
create_missing() {
    if exists "$1"; then return; fi
    for file in "${@:2}"; do
        base64 -w 0 "$file" | jq -R --arg key "${file##*/}" '{($key): .}'
    done | jq -s --arg name "$1" '{metadata: {name: $name, labels: (env.LABELS | fromjson)}, data: add}' >body
    request POST "$core/secrets" --header 'Content-Type: application/json' --data-binary @body
    echo "Created the secret $1."
}

is_trusted() {
    [[ $(read_key ca.pem) == *"$(<consul-agent-ca.pem)"* ]]
}

# Sets has_authority, unless the operator has provided secrets with another CA.
load_authority() {
    has_authority=
    exists "$authority" || return 0
    for file in consul-agent-ca.pem consul-agent-ca-key.pem cluster.json; do read_key $file >$file; done
    if ! exists "$SERVER_SECRET-tls" || is_trusted; then has_authority=yes; fi
}

create_authority() {
    local name found=
    for name in "$SERVER_SECRET" "$CLIENT_SECRET" "$RELEASE-operator" "${tls_secrets[@]}"; do
        if exists "$name"; then found+=" $name"; fi
    done
    if [[ $found ]]; then
        for name in $REQUIRED_SECRETS; do
            exists "$name" || refuse "The secret $name is missing, and a new one would not fit the others:$found." \
                "Restore it. For a new cluster, delete the others."
        done
    elif [[ $claims ]]; then
        refuse "The volumes of an earlier cluster exist ($claims), but its secrets do not." \
            "To keep the data, restore the secrets. For an empty cluster, delete these claims."
    else
        discovery init "-dc=$DATACENTER" "$RELEASE-server" >/dev/null
        create_missing "$authority" consul-agent-ca.pem consul-agent-ca-key.pem cluster.json
        has_authority=yes
    fi
}

create_from_authority() {
    local datacenter
    datacenter=$(jq -r .datacenter cluster.json)
    [[ $datacenter == "$DATACENTER" ]] || refuse "The secrets are for another datacenter. Set secrets.datacenter=$datacenter."
    [[ -d client ]] || discovery init "-dc=$DATACENTER" "$RELEASE-server" >/dev/null
    create_missing "$SERVER_SECRET" "$RELEASE-server"/*.hcl
    create_missing "$SERVER_SECRET-tls" "$RELEASE-server"/tls/*
    create_missing "$CLIENT_SECRET" client/*.hcl
    create_missing "$CLIENT_SECRET-tls" client/tls/*
    create_missing "$RELEASE-operator" operator/management.token
    create_missing "$RELEASE-operator-tls" operator/tls/*
    create_missing "$RELEASE-prometheus" prometheus/discovery.token prometheus/tls/*
}

# An old Secret may have the operator's certificate beside the management token.
copy_operator_certificate() {
    exists "$RELEASE-operator" && [[ $(read_key agent.pem) ]] || return 0
    for file in ca.pem agent.pem agent-key.pem; do read_key $file >$file; done
    create_missing "$RELEASE-operator-tls" ca.pem agent.pem agent-key.pem
}

copy_authority() {
    if exists "$RELEASE-ca" && [[ $(read_key consul-agent-ca.pem) != "$(<consul-agent-ca.pem)" ]]; then
        request DELETE "$core/secrets/$RELEASE-ca"
    fi
    create_missing "$RELEASE-ca" consul-agent-ca.pem consul-agent-ca-key.pem
}

# The ID selects the folders of the client agents (start.sh). It changes when no data of the servers is left.
record_installation() {
    if request GET "apis/apps/v1/namespaces/$NAMESPACE/statefulsets/$RELEASE-server"; then
        printf upgraded >id
    elif [[ " $claims" == *" data-"* ]]; then
        printf kept >id
    else
        create_uuid >id
        for name in "$RELEASE-installation" "$RELEASE-sync-token"; do
            if exists "$name"; then request DELETE "$core/secrets/$name"; fi
        done
    fi
    create_missing "$RELEASE-installation" id
}

renew() {
    local name version
    for name in "${tls_secrets[@]}"; do
        if ! exists "$name" || ! is_trusted; then continue; fi
        version=$(jq -r .metadata.resourceVersion response)
        read_key agent.pem >"$name.pem"
        discovery tls cert renew -expires-within=180 -format=json "$name.pem" >renewed
        [[ $(jq length renewed) != 0 ]] || continue
        jq -Rs --arg version "$version" '{metadata: {resourceVersion: $version}, stringData: {"agent.pem": .}}' "$name.pem" >body
        request PATCH "$core/secrets/$name" --header 'Content-Type: application/merge-patch+json' --data-binary @body
        echo "Renewed the certificate in the secret $name."
    done
}

load_authority
if [[ $1 == setup ]]; then
    selector=app.kubernetes.io/name=discovery,app.kubernetes.io/instance=$RELEASE,app.kubernetes.io/component=server
    request GET "$core/persistentvolumeclaims?labelSelector=$selector"
    claims=$(jq -r '[.items[].metadata | select(.deletionTimestamp | not).name] | join(" ")' response)
    # Servers run for up to a minute after "helm uninstall", and new ones would get the data from them.
    if [[ $claims != *"data-$RELEASE-server-"* && $(jq '[.items[].metadata.deletionTimestamp] | any' response) == true ]]; then
        refuse "The volumes of an earlier cluster are still being deleted. Wait until its pods have ended."
    fi
    [[ ! $has_authority ]] || copy_operator_certificate
    if [[ $HAS_OWN_SECRETS == false ]]; then
        [[ $has_authority ]] || create_authority
        [[ ! $has_authority ]] || create_from_authority
    fi
    [[ ! $has_authority ]] || copy_authority
    record_installation
    if [[ $HAS_SYNC == true ]]; then
        create_uuid >token
        create_missing "$RELEASE-sync-token" token
    fi
fi
if [[ $has_authority ]]; then
    renew
else
    echo "The secrets are your own, so renew their certificates yourself."
fi
