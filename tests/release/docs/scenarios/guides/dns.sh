# test_resolver_recipes.py runs the recipes for the resolvers.
start_cluster
discovery services register -name=web -port=8080 -tag=v1
ask() { dig @127.0.0.1 -p 8600 "$@"; }
#: after ## Look up a service
for name in v1.web.service web.service.dc1 app1.node; do ask +short $name.consul | grep -x 10.0.0.5; done
#: after file /etc/discovery/site.hcl
systemctl reload discovery
retry 'ask +noall +answer web.service.consul | grep -P "\s5\sIN\sA\s"'
#: before ## Keep DNS working
discovery status web.service.consul
ask unknown.service.consul | grep NXDOMAIN
ssh root@10.0.0.1 systemctl stop discovery
retry 'ask new.service.consul | grep SERVFAIL'
ask +short web.service.consul | grep -x 10.0.0.5
