site_name: discovery
site_dir: build/site
strict: true
# The site also works from a folder, and loads nothing from other hosts.
use_directory_urls: false
theme:
  name: readthedocs
  highlightjs: false
  navigation_depth: 2
extra_css: [site.css]
exclude_docs: configuration-keys.yml
hooks:
  - scripts/docs_hooks/configuration_reference.py
  - scripts/docs_hooks/http_reference.py
  - scripts/docs_hooks/repository_files.py
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Overview: index.md
  - Start:
      - getting-started.md
      - install.md
      - kubernetes.md
      - coming-from-consul.md
  - Operate:
      - running-a-cluster.md
      - sizing.md
      - joining.md
      - cloud-join.md
      - monitoring.md
      - troubleshooting.md
      - backups.md
      - upgrading.md
  - Secure:
      - security.md
      - certificates.md
      - access-control.md
      - mesh.md
      - envoy.md
      - vault.md
  - Use:
      - ui.md
      - checks.md
      - external-services.md
      - panic-threshold.md
      - dns.md
      - watches.md
      - config-entries.md
      - etcd.md
      - sql.md
      - python-client.md
      - python-tests.md
  - Reference:
      - configuration.md
      - http-reference.md
      - http-api.md
      - compatibility.md
      - divergences.md
      - benchmarks.md
  - Develop:
      - architecture.md
      - changing-formats.md
      - testing.md
      - test-results.md
