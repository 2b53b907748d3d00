"""Server side of HTTP/2 without I/O, reduced to what gRPC needs. Sources: RFC 9113 and RFC 7541."""
