# In a terminal, curl shows no progress meter.
echo no-progress-meter >~/.curlrc
clients="10.0.0.5 10.0.0.6" start_cluster
discovery services register -name=shop -id=blue -tag=blue -address=10.0.0.21
discovery services register -name=shop -id=green -tag=green -address=10.0.0.22
discovery services register -name=web -port=8080
ssh root@10.0.0.6 "discovery services register -name=web -port=8080 -token=$CONSUL_HTTP_TOKEN"
for host in 10.0.0.5 10.0.0.6; do
    ssh root@$host 'cd "$(mktemp -d)" && hostname >index.html && exec python3.11 -m http.server 8080' >>web.log 2>&1 &
done
ask() { dig @127.0.0.1 -p 8600 "$@"; }
#: after ## Switch traffic
curl -fX PUT -H "$auth" "localhost:8500/v1/query/$id" -d '{"Name": "shop", "Service": {"Service": "shop"}, "DNS": {"TTL": "5s"}}'
test "$(ask +noall +answer shop.query.consul | grep -cP '\s5\sIN\sA\s')" = 2
#: after file /etc/discovery/site.hcl
systemctl reload discovery
#: after file backend.cfg
cat - backend.cfg >haproxy.cfg <<'END'
defaults
    mode http
    timeout connect 1s
    timeout client 5s
    timeout server 5s
resolvers discovery
    nameserver agent 127.0.0.1:8600
    accepted_payload_size 4096
    hold nx 2s
frontend www
    bind :80
    default_backend web
END
haproxy -db -f haproxy.cfg >haproxy.log 2>&1 &
only_reaches() { test "$(curl -s 'localhost/?[1-8]' | sort -u)" = "$1"; }
retry 'only_reaches app1'
discovery maint -enable -service=web
retry 'ask zone-a-web.query.consul | grep NXDOMAIN'
retry 'only_reaches app2'
discovery maint -disable -service=web
retry 'only_reaches app1'
#: after ## Delete a prepared query
ask shop.query.consul | grep NXDOMAIN
