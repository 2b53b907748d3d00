"""Server for xDS, the gRPC protocol by which Envoy gets its configuration. It needs the packages of the extra `mesh`.

The configuration consists of *resources*: listeners, route tables, clusters (groups of instances), their endpoints, and secrets.
A change reaches a proxy in these steps:

1. A blocking query returns a new result. `reads.py` has the reads, and `queries.py` runs and shares them.
2. `collector.py` assembles the proxy's inputs from the latest results of all its queries.
3. The package `envoy` builds the resources from these inputs, and `messages.py` encodes them.
4. `subscriptions.py` selects the resources that the proxy is missing, and `server.py` sends them on the proxy's stream.

`sources.py` provides the registration of a proxy: from this agent, or on a server from the catalog.

Envoy uses the delta variant of API v3. `proxyless.py` serves gRPC clients, which use xDS without a proxy.
"""
