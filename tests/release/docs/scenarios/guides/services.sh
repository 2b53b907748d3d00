start_cluster
mkdir site && touch site/health
python -m http.server -d site 8080 >web.log 2>&1 &
lookup() { dig @127.0.0.1 -p 8600 +short "$1.service.consul"; }
#: after $ discovery acl token create
token=$(<"$scratch/last")
#: after file /etc/discovery/web.hcl
sed -i "s/SECRET_ID/$token/" /etc/discovery/web.hcl
#: after ## Register with the CLI
retry 'discovery catalog services | grep -x api'
#: after $ discovery maint -enable
retry 'test -z "$(lookup web)"'
#: after $ discovery maint -disable
retry 'lookup web | grep -x 10.0.0.5'
#: after ## Deregister a service
rm /etc/discovery/web.hcl
systemctl reload discovery
retry 'test "$(discovery catalog services)" = consul'
