start_cluster
cat >servers.py <<'END'
import socket
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, HTTPServer

import grpc

class Health(BaseHTTPRequestHandler):
    def do_GET(self):
        has_headers = (self.headers["Host"], self.headers["Authorization"]) == ("www.example.com", "Bearer s3cret")
        self.send_response(200 if has_headers else 403)
        self.end_headers()
        self.wfile.write(b"ok")

cache = socket.create_server(("127.0.0.1", 6379))
serving = grpc.unary_unary_rpc_method_handler(lambda request, context: b"\x08\x01")
orders = grpc.server(ThreadPoolExecutor(), [grpc.method_handlers_generic_handler("grpc.health.v1.Health", {"Check": serving})])
orders.add_insecure_port("127.0.0.1:9000")
orders.start()
HTTPServer(("127.0.0.1", 8080), Health).serve_forever()
END
python servers.py >servers.log 2>&1 &
resolves() { dig @127.0.0.1 -p 8600 +short "$1.service.consul" | grep -x 10.0.0.5; }
# A warning about a field would be a second line.
register() { test "$(discovery services register "$1.hcl" 2>&1)" = "Registered service: $1"; }
retry 'curl -s localhost:8080'
#: after file cache.hcl
register cache
discovery check run service:cache
#: after file orders.hcl
register orders
discovery check run service:orders
#: after ## TTL checks
retry 'resolves worker'
#: after file /etc/discovery/queue.hcl
printf '#!/bin/sh\ntest "$1" = --max=1000 || exit 2\n' >/usr/local/bin/check-queue
chmod +x /usr/local/bin/check-queue
token=$(discovery acl token create -service-identity=queue -format=json | jq -r .SecretID)
sed -i "s/SECRET_ID/$token/" /etc/discovery/queue.hcl
systemctl reload discovery
retry 'discovery check run service:queue'
retry 'resolves queue'
#: after ## Prevent flapping
sed -i '/timeout/a failures_before_critical = 3\nsuccess_before_passing = 2\nstartup_grace = "2m"\nhold_down = "5m"' web.hcl
register web
#: after file batch.hcl
register batch
#: after file search.hcl
register search
retry 'resolves search'
