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
# Unknown names must fail without a query to another machine.
sed -i 's/^hosts:.*/hosts: files/' /etc/nsswitch.conf
mkdir -p /etc/nginx/conf.d /var/lib/nginx /var/log/nginx
echo "pid /run/nginx.pid; error_log $HOME/nginx.log notice; events {} http { include /etc/nginx/conf.d/*; }" >/etc/nginx/nginx.conf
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
watch=$(sed -n '/^ExecStart=/,/[^\\]$/{s/^ExecStart=//;p}' /etc/systemd/system/web-upstream.service)
CONSUL_HTTP_TOKEN= bash -c "$watch" >"$HOME/watch.log" 2>&1 &
#: after ## nginx with dynamic ports
echo 'server { listen 80; add_header Via upstream; location / { proxy_pass http://web; } }' >/etc/nginx/conf.d/web.conf
nginx -s reload
retry 'curl -sI localhost | grep upstream'
register() { curl -fsS -X PUT -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" localhost:8500/v1/agent/service/register -d "$1"; }
ip address add fd00::5/64 dev eth0 nodad
register '{"Name": "web", "ID": "no-port"}'
register '{"Name": "web", "ID": "dead-name", "Address": "gone.invalid", "Port": 80}'
register '{"Name": "web", "ID": "injection", "Address": "10.0.0.6; }", "Port": 80}'
register '{"Name": "web", "ID": "ipv6", "Address": "fd00::5", "Port": 8086}'
discovery maint -enable -service=web2
lists() { test "$(grep -o 'server [^;]*' /etc/nginx/conf.d/web-upstream.conf | cut -c8- | xargs)" = "$1"; }
retry 'lists "10.0.0.5:8080 [fd00::5]:8086"'
retry 'reaches app1'
nginx -t
