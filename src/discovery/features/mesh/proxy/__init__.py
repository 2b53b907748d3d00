"""Built-in proxy of the service mesh (`connect proxy`), which forwards TCP over mutual TLS. It uses only the HTTP API."""
