apiVersion: v2
name: discovery
description: Servers and client agents of discovery, with TLS, access control and encrypted gossip
# scripts/release gives the archive the version of the release.
version: 0.0.0
appVersion: "0.8.0"
kubeVersion: ">=1.26.0-0"
