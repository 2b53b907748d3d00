start_cluster
#: after ## Create a policy
discovery services register -token="$shop_token" -name=shop-api -port=8080
discovery lock -token="$shop_token" -child-exit-code shop/report true
discovery services deregister -token="$shop_token" -id=shop-api
#: after ## Create a read-only token
discovery status -token="$read_token"
global_token=$(discovery acl token create -policy-name=builtin/global-read-only -format=json | jq -r .SecretID)
discovery keyring -list -token="$global_token" | grep -F "$(grep -Po 'encrypt = "\K[^"]+' client/secrets.hcl)"
#: before $ discovery acl denials
if discovery kv put -token="$shop_token" billing/rate 1; then exit 1; fi
#: after $ discovery acl denials
if discovery kv get -token="$read_token" shop/color; then exit 1; fi
if discovery services register -token="$read_token" -name=web; then exit 1; fi
#: instead $ discovery acl token delete
discovery acl token delete -id="$(discovery acl token read -self -token="$shop_token" -format=json | jq -r .AccessorID)"
#: after ## Revoke a token
retry '! discovery kv get -token="$shop_token" shop/color'
#: instead $ discovery acl reset
new_token=$(ssh root@10.0.0.1 discovery acl reset -data-dir=/var/lib/discovery -revoke -format=json | jq -r '.. | .SecretID? // empty')
retry '! discovery acl token list'
export CONSUL_HTTP_TOKEN=$new_token
discovery acl token list
#: after ## Enable audit logging
install -d -o discovery /var/log/discovery
systemctl restart discovery
retry 'discovery kv get shop/color'
retry 'grep -r /v1/kv/shop/color /var/log/discovery'
