# The page starts its own agent, so there is no cluster.
#: background $ discovery agent -dev
#: after ## Start an agent
retry 'discovery catalog services'
curl -fsS localhost:8500/ui/ | grep '<title>'
#: background $ python3 -m http.server
#: before ## Watch it fail
pkill --parent "$background_pid"
#: after ## Watch it fail
start_in_background 'python3 -m http.server --bind 127.0.0.1 8080'
retry 'dig @127.0.0.1 -p 8600 +short web.service.consul | grep -x 127.0.0.1'
