"""Load generators and probes that the benchmarks share."""
