start_cluster
for host in 10.0.0.5 10.0.0.6; do
    ssh root@$host 'cd "$(mktemp -d)" && hostname >index.html && exec python3.15 -m http.server 8080' >>web.log 2>&1 &
done
discovery services register -name=web -port=8080
discovery services register -name=web -id=web2 -address=10.0.0.6 -port=8080
reaches() { test "$(curl -s 'localhost/?[1-20]' | sort -u | xargs)" = "$1"; }
follows_health() {
    retry 'reaches "app1 app2"'
    discovery maint -enable -service=web2
    retry 'reaches app1'
    discovery maint -disable -service=web2
}
mkdir -p /etc/nginx/conf.d /var/lib/nginx /var/log/nginx
echo 'pid /run/nginx.pid; events {} http { include /etc/nginx/conf.d/*.conf; }' >/etc/nginx/nginx.conf
#: after file haproxy.cfg
haproxy -db -f haproxy.cfg >haproxy.log 2>&1 &
balancer=$!
follows_health
kill $balancer
wait $balancer || true
#: after file /etc/nginx/conf.d/web.conf
nginx -e "$HOME/nginx.log"
follows_health
#: instead $ sudo systemctl enable
discovery acl policy create -name=watches -rules='
  service "web" { policy = "read" } node_prefix "" { policy = "read" } agent_prefix "" { policy = "read" }'
discovery acl token create -policy-name=watches -format=json | jq -r .SecretID >/etc/nginx/discovery.token
watch=$(sed -n '/^ExecStart=/,/[^\\]$/{s/^ExecStart=//;p}' /etc/systemd/system/web-upstream.service)
CONSUL_HTTP_TOKEN= bash -c "$watch" >watch.log 2>&1 &
#: after ## nginx with dynamic ports
echo 'server { listen 80; add_header Via upstream; location / { proxy_pass http://web; } }' >/etc/nginx/conf.d/web.conf
nginx -s reload
retry 'curl -sI localhost | grep upstream'
follows_health
discovery maint -enable
sleep 1
grep 10.0.0.5 /etc/nginx/conf.d/web-upstream.conf
