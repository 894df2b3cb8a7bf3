# The manual as a searchable site. `mkdocs serve` shows it, and `mkdocs build` writes build/site.
site_name: sipherd
site_description: A SIP registrar and proxy for telephone providers
site_dir: build/site
use_directory_urls: false
strict: true
hooks:
  - docgen/site_hooks.py
  - docgen/site_diagrams.py
exclude_docs: |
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
  - Getting started:
      - Your first call, and a failover demo: first-call.md
      - A provider with two nodes: provider.md
      - The telephone service: service.md
      - Spending caps and fraud alerts: spending.md
      - The console: console.md
      - Everyday tasks: everyday-tasks.md
      - Installation: install.md
      - Docker, Podman and Kubernetes: containers.md
      - Scope and limitations: scope.md
  - Routing:
      - Write a routing policy: policy.md
      - Recipes: recipes.md
      - Settings per user and call forwarding: subscriber-features.md
      - Redis, REST, ENUM and LDAP (tasks): tasks.md
      - Gateways and load balancing: gateways.md
      - SIP trunking: trunking.md
      - Trunks for business customers: business-trunks.md
      - Least-cost routing (LCR): lcr.md
      - Routing rules: routing-rules.md
      - PBX edge proxy: edge-proxy.md
      - Asterisk and FreeSWITCH: asterisk.md
      - STIR/SHAKEN: stir-shaken.md
  - Calls:
      - Dialog tracking: dialogs.md
      - Billing and CDRs: billing.md
      - Call transfer: transfers.md
      - Parking and pickup: parking.md
      - Call recording: recording.md
      - BLF, presence and MWI: blf.md
      - Topology hiding and B2BUA mode: topology-hiding.md
  - Reaching phones:
      - TCP, TLS and WebSocket (WebRTC): transports.md
      - NAT traversal: nat.md
      - Host names and changing addresses: addresses.md
      - Media relay with rtpengine: media.md
      - Browser phones with WebRTC: webrtc.md
      - Mobile push notifications: mobile.md
  - Users and data:
      - Authentication: authentication.md
      - Tenants: tenants.md
      - Provisioning: provisioning.md
      - SQL databases and Redis: storage.md
      - Webhooks: webhook.md
  - Operations:
      - Running sipherd: operate.md
      - Upgrades and rollback: upgrade.md
      - Backup, restore and file rotation: backup.md
      - Management access: management.md
      - Audit log, change log and erasure: audit.md
      - Monitoring: monitoring.md
      - Troubleshooting: trouble.md
      - Explain a call, test a change: explain.md
      - SIP tracing: tracing.md
      - Rate limits and flood protection: limits.md
  - High availability:
      - Clustering: cluster.md
      - A pair with a virtual IP: ha-virtual-ip.md
      - What survives which failure: ha-failover.md
      - Changing the configuration: apply.md
      - Two data centres, several pairs: ha-data-centres.md
      - Anycast: ha-anycast.md
      - Measurements: ha-measurements.md
  - Migration:
      - Convert the routing script: migrate.md
      - From OpenSIPS: migrate-opensips.md
      - From Kamailio: migrate-kamailio.md
  - Reference:
      - Policy API: reference/policy-api.md
      - Settings: reference/settings.md
      - Control commands: reference/commands.md
      - Statistics and metrics: reference/metrics.md
      - REST API: reference/rest-api.md
      - Known differences after a conversion: reference/converter-differences.md
      - Supported RFCs and interoperability: interop.md
      - Performance: performance.md
      - Glossary: glossary.md
