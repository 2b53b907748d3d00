"""Functions that build the configuration of Envoy proxies, as dicts in the JSON format of Envoy's API v3.

They do no I/O and need no protobuf. `inputs.py` defines their inputs, which `xds/collector.py` collects. Each kind of proxy has a
module, such as `sidecar.py` or `ingress.py`.

Envoy's terms:

- A *listener* accepts connections on one address. It selects a *filter chain*, whose filters handle the connection.
- A *route table* decides where each HTTP request goes.
- A *cluster* is a destination with its connection settings, and its *endpoints* are the addresses of its instances.
- A *transport socket* has the TLS settings of a filter chain or a cluster. A *secret* is a certificate that it refers to.

Consul's terms:

- A *discovery chain* is the compiled router, splitter and resolver of a service. Its *targets* are the sets of instances to which
  it can send requests. Each target becomes a cluster.
- The *public listener* of a sidecar accepts the connections of other proxies.
"""
