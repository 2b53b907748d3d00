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
  - pymdownx.quotes: {callouts: true}
  - pymdownx.superfences
  - toc: {permalink: true, toc_depth: 3}
exclude_docs: reference/descriptions/
hooks:
  - scripts/support/docs_hooks/entry_reference.py
  - scripts/support/docs_hooks/repository_files.py
  - scripts/support/docs_hooks/search_order.py
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Start:
      - Overview: index.md
      - start/quickstart.md
      - start/install.md
      - start/migrate-from-consul.md
      - start/project-status.md
  - Concepts:
      - concepts/how-it-works.md
      - concepts/health-and-failure-detection.md
      - concepts/consistency-and-outages.md
  - Guides:
      - guides/services.md
      - guides/health-checks.md
      - guides/dns.md
      - guides/zones.md
      - guides/prepared-queries.md
      - guides/external-services.md
      - guides/kv.md
      - guides/git.md
      - guides/locks.md
      - guides/watches.md
      - guides/rolling-restart.md
      - guides/canary-releases.md
      - guides/database-primary.md
      - guides/load-balancers.md
      - guides/prometheus.md
      - guides/callers.md
      - guides/history.md
      - guides/python.md
      - guides/web-ui.md
  - Operations:
      - operations/deploy.md
      - operations/capacity-planning.md
      - operations/networking.md
      - operations/automation.md
      - operations/servers.md
      - operations/agents.md
      - operations/monitoring.md
      - operations/backups.md
      - operations/upgrade.md
      - operations/troubleshooting.md
      - operations/disaster-recovery.md
      - operations/acls.md
      - operations/sso.md
      - operations/tls.md
      - operations/rotate-credentials.md
      - operations/security-model.md
      - operations/federation.md
      - operations/peering.md
  - Service mesh:
      - mesh/overview.md
      - mesh/envoy.md
      - mesh/config-entries.md
      - mesh/gateways.md
      - mesh/transparent-proxy.md
      - mesh/grpc.md
      - mesh/ca.md
      - mesh/vault.md
  - Kubernetes:
      - kubernetes/helm.md
      - kubernetes/service-sync.md
      - kubernetes/consul-k8s.md
  - etcd:
      - etcd/overview.md
      - etcd/migrate.md
      - etcd/compatibility.md
  - Advanced:
      - advanced/sql.md
      - advanced/sql-queries.md
      - advanced/ranges.md
  - Reference:
      - reference/cli.md
      - reference/configuration.md
      - reference/service-definition.md
      - reference/dns.md
      - reference/acl-rules.md
      - reference/metrics.md
      - reference/alerts.md
      - reference/limits.md
      - reference/compatibility.md
      - reference/benchmarks.md
      - reference/http-api.md
      - HTTP endpoints:
          - reference/http/index.md
          - reference/http/agent.md
          - reference/http/catalog.md
          - reference/http/kv.md
          - reference/http/query.md
          - reference/http/events.md
          - reference/http/acl.md
          - reference/http/mesh.md
          - reference/http/peering.md
          - reference/http/operator.md
          - reference/http/internal.md
  - Contributing:
      - contributing/architecture.md
      - contributing/formats.md
      - contributing/testing.md
