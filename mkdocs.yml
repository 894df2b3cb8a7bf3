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
      - Install and upgrade: install.md
      - Operate a server: operate.md
      - Write a routing policy: policy.md
      - Authentication: authentication.md
      - Provisioning: provisioning.md
      - TCP, TLS and WebSocket: transports.md
      - PBX edge proxy: edge-proxy.md
      - Gateways, SIP trunks and LCR: gateways.md
      - Media relay with rtpengine: media.md
      - Mobile push notifications: mobile.md
      - Call transfer, parking and pickup: transfers.md
      - BLF, presence and MWI: blf.md
      - Billing and CDRs: billing.md
      - STIR/SHAKEN: stir-shaken.md
      - Rate limits and flood protection: limits.md
      - Databases: storage.md
      - Clustering: cluster.md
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
      - The first policy API: policy-first-api.md
      - SIP interoperability: interop.md
      - Performance: performance.md
  - Concepts:
      - What sipherd does not do: scope.md
      - Dialog tracking: dialogs.md
      - Glossary: glossary.md
