"""Parsers and printers for the notations that Consul uses, such as HCL, filter expressions and Go's durations."""
