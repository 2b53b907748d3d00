"""`discovery init`, which generates the certificates, tokens and configuration of a cluster."""
