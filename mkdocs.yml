# The manual as a searchable site. `mkdocs serve` shows it, and `mkdocs build` writes build/site.
site_name: sipherd
site_description: A SIP registrar and proxy for telephone providers
site_dir: build/site
use_directory_urls: false
strict: true
hooks:
  - docs/site_hooks.py
exclude_docs: |
  *.py
  __pycache__/
  /sipherd.1
not_in_nav: |
  /source/
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - search.highlight
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate

plugins:
  - search

markdown_extensions:
  - tables
  - toc:
      permalink: true
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format

nav:
  - Overview: index.md
  - Tutorials:
      - Your first call: first-call.md
      - A provider with two nodes: provider.md
  - How-to guides:
      - Installation: install.md
      - Upgrades and rollback: upgrade.md
      - Running sipherd: operate.md
      - Backup, restore and file rotation: backup.md
      - Write a routing policy: policy.md
      - Authentication: authentication.md
      - Provisioning: provisioning.md
      - TCP, TLS and WebSocket (WebRTC): transports.md
      - PBX edge proxy: edge-proxy.md
      - Gateways and load balancing: gateways.md
      - SIP trunking: trunking.md
      - Least-cost routing (LCR): lcr.md
      - Topology hiding and B2BUA mode: topology-hiding.md
      - Media relay with rtpengine: media.md
      - Mobile push notifications: mobile.md
      - Call transfer, parking and pickup: transfers.md
      - BLF, presence and MWI: blf.md
      - Billing and CDRs: billing.md
      - STIR/SHAKEN: stir-shaken.md
      - Rate limits and flood protection: limits.md
      - SQL databases and Redis: storage.md
      - High availability (HA) and clustering: cluster.md
      - HA with a virtual IP: ha-virtual-ip.md
      - HA with a shared database: ha-shared-database.md
      - HA with a database per node: ha-database-per-node.md
      - HA with two data centres: ha-data-centres.md
      - HA with anycast: ha-anycast.md
      - Monitoring: monitoring.md
      - Webhooks: webhook.md
      - SIP tracing: tracing.md
      - Troubleshooting: trouble.md
      - Migrate from OpenSIPS or Kamailio: migrate.md
  - Reference:
      - Policy API: reference/policy-api.md
      - Settings: reference/settings.md
      - Control commands: reference/commands.md
      - Statistics and metrics: reference/metrics.md
      - REST API: reference/rest-api.md
      - Known differences after a conversion: converter-differences.md
      - The first policy API: policy-first-api.md
      - Supported RFCs and interoperability: interop.md
      - Performance: performance.md
  - Concepts:
      - Scope and limitations: scope.md
      - What survives which failure: ha-failover.md
      - Dialog tracking: dialogs.md
      - NAT traversal: nat.md
      - Glossary: glossary.md
