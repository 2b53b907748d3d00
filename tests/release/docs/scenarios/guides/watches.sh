start_cluster
discovery services register -name=web -port=8080
discovery kv put app/color blue
printf '#!/bin/sh\ncat >/var/lib/discovery/web.json\n' >/usr/local/bin/web-changed
chmod +x /usr/local/bin/web-changed
cat >webhook.py <<'END'
from http.server import BaseHTTPRequestHandler, HTTPServer

class Webhook(BaseHTTPRequestHandler):
    def do_POST(self):
        print(self.path, self.rfile.read(int(self.headers["Content-Length"])), flush=True)
        self.send_response(204)
        self.end_headers()

HTTPServer(("127.0.0.1", 9000), Webhook).serve_forever()
END
python webhook.py >webhook.log 2>&1 &
#: after file /etc/discovery/watches.hcl
sed -i "s/SECRET_ID/$token/" /etc/discovery/watches.hcl
#: after ## Watch a key or a service
retry 'grep 8080 /var/lib/discovery/web.json'
discovery maint -enable -service=web
retry 'grep -Fx "[]" /var/lib/discovery/web.json'
discovery kv put app/size 1
retry 'grep "/changed.*app/size" webhook.log'
