# In a terminal, curl shows no progress meter.
echo no-progress-meter >~/.curlrc
clients="10.0.0.5 10.0.0.6" start_cluster
discovery services register -name=shop -id=blue -tag=blue -address=10.0.0.21
discovery services register -name=shop -id=green -tag=green -address=10.0.0.22
discovery services register -name=web -port=8080
ssh root@10.0.0.6 "discovery services register -name=web -port=8080 -token=$CONSUL_HTTP_TOKEN"
ask() { dig @127.0.0.1 -p 8600 "$@"; }
#: after ## Change a prepared query
curl -fX PUT -H "$auth" "localhost:8500/v1/query/$id" -d '{"Name": "shop", "Service": {"Service": "shop"}, "DNS": {"TTL": "5s"}}'
test "$(ask +noall +answer shop.query.consul | grep -cP '\s5\sIN\sA\s')" = 2
#: after ## Delete a prepared query
ask shop.query.consul | grep NXDOMAIN
