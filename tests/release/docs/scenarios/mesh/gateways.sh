client_hcl='ports { grpc = 8502 grpc_tls = -1 }' start_cluster
mkdir site && echo "3 open invoices" >site/invoices
start_in_background 'python -m http.server --bind 10.0.0.5 --directory site 8081'
curl -fsS -X PUT -H "X-Consul-Token: $CONSUL_HTTP_TOKEN" localhost:8500/v1/catalog/register \
    -d '{"Node": "provider", "Address": "10.0.0.5", "Service": {"Service": "billing", "Port": 8081}}'
echo 'Kind = "service-defaults"  Name = "billing"  Protocol = "http"' | discovery config write -
#: background $ discovery connect envoy -gateway=terminating
#: background $ discovery connect envoy -gateway=api
#: after ## API gateway
discovery config read -kind=bound-api-gateway -name=edge | grep shop
#: before ## Ingress gateway
echo 'Kind = "ingress-gateway"  Name = "legacy"
Listeners = [{ Port = 8001, Protocol = "http", Services = [{ Name = "billing" }] }]' | discovery config write -
discovery intention create -allow legacy billing
start_in_background 'discovery connect envoy -gateway=ingress -register -service=legacy -address=10.0.0.5:8446 -admin-bind=localhost:19003'
#: background $ discovery connect envoy -gateway=mesh
#: after ## Mesh gateway
retry 'curl -sf -H "Host: billing.ingress.consul" 10.0.0.5:8001/invoices'
retry 'curl -sf localhost:19002/listeners | grep 10.0.0.5:8445'
