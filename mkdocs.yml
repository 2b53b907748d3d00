site_name: discovery
site_description: Service discovery, health checks and a key-value store with Consul's API
site_dir: build/site
strict: true
# The site loads nothing from other hosts. Its pages also open from a folder, but the search needs a web server (scripts/docs serve).
use_directory_urls: false
theme:
  name: material
  font: false
  logo: images/logo.svg
  favicon: images/logo.svg
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - navigation.tabs
    - navigation.top
    - search.highlight
    - toc.follow
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: custom
      accent: custom
      toggle: {icon: material/weather-night, name: Use the dark theme}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: custom
      accent: custom
      toggle: {icon: material/weather-sunny, name: Use the light theme}
extra_css: [site.css]
markdown_extensions:
  - attr_list
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true, toc_depth: 3}
exclude_docs: configuration-keys.yml
hooks:
  - scripts/support/docs_hooks/entry_reference.py
  - scripts/support/docs_hooks/http_reference.py
  - scripts/support/docs_hooks/repository_files.py
  - scripts/support/docs_hooks/link_titles.py
  - scripts/support/docs_hooks/search_order.py
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Start:
      - Overview: index.md
      - getting-started.md
      - install.md
      - coming-from-consul.md
      - coming-from-etcd.md
      - benchmarks.md
  - Guides:
      - Services:
          - services.md
          - checks.md
          - dns.md
          - prepared-queries.md
          - grpc.md
          - external-services.md
          - panic-threshold.md
          - keys.md
          - watches.md
          - prometheus.md
          - history.md
          - callers.md
      - Python:
          - python-client.md
          - python-tests.md
      - Mesh:
          - mesh.md
          - config-entries.md
          - envoy.md
          - gateways.md
          - transparent-proxy.md
          - mesh-certificates.md
          - vault.md
      - Other interfaces:
          - ui.md
          - etcd.md
          - sql.md
          - sql-queries.md
  - Operations:
      - Set up:
          - running-a-cluster.md
          - deployment-tools.md
          - datacenters.md
          - peering.md
          - kubernetes.md
          - kubernetes-services.md
          - consul-k8s.md
          - sizing.md
          - read-replicas.md
          - joining.md
          - cloud-join.md
      - Secure:
          - security.md
          - limits.md
          - certificates.md
          - credentials.md
          - access-control.md
          - single-sign-on.md
      - Maintain:
          - agents.md
          - monitoring.md
          - backups.md
          - ranges.md
          - upgrading.md
          - troubleshooting.md
          - outages.md
          - recovery.md
  - Reference:
      - configuration.md
      - checks-reference.md
      - install-reference.md
      - compatibility.md
      - divergences.md
      - dns-reference.md
      - access-control-reference.md
      - datacenters-reference.md
      - troubleshooting-reference.md
      - dataplane-reference.md
      - etcd-reference.md
      - HTTP:
          - http-reference.md
          - http-api.md
          - http/agent.md
          - http/catalog.md
          - http/kv.md
          - http/query.md
          - http/events.md
          - http/acl.md
          - http/mesh.md
          - http/peering.md
          - http/operator.md
          - http/internal.md
  - Internals:
      - architecture.md
      - architecture-details.md
      - changing-formats.md
      - ui-api.md
      - testing.md
