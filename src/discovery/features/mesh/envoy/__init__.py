"""Configuration of Envoy proxies, as dicts in the JSON format of Envoy's API v3. Pure, and independent of protobuf."""
