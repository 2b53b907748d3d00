start_cluster
mkdir site && echo "hello from api" >site/index.html
start_in_background 'python -m http.server --bind 127.0.0.1 --directory site 8080'
#: background $ discovery connect proxy -sidecar-for=api
api_proxy_log=$background_log
#: background $ discovery connect proxy -sidecar-for=web
#: before $ discovery intention create
retry '! curl -sf localhost:9191 && grep denied "$api_proxy_log"'
#: background $ discovery connect proxy -service=web
