# One node with authentication and CDRs behind published ports; see docs/containers.md.
services:
  sipherd:
    image: sipherd
    build: { context: ../.., dockerfile: conf/container/Containerfile }
    entrypoint: [sh, -ec, "sipherd db create; exec sipherd run"]
    environment:
      PUBLIC_IP: ${PUBLIC_IP:?set it to the address at which phones reach this host}
    ports: ["5060:5060/udp", "5060:5060/tcp"]
    configs: [{ source: settings, target: /etc/sipherd/sipherd.toml }]
    volumes: ["state:/var/lib/sipherd"]
    restart: unless-stopped
    stop_grace_period: 30s

configs:
  settings:
    content: |
      [node]
      domains = ["example.com"]
      runtime_dir = "/var/lib/sipherd"
      [listen]
      udp = ["auto:5060=env:PUBLIC_IP:5060"]
      tcp = ["auto:5060=env:PUBLIC_IP:5060"]
      [storage]
      urls = ["sqlite:////var/lib/sipherd/sipherd.db"]
      [auth]
      enabled = true
      [dialog]
      enabled = true
      cdr_file = "/var/lib/sipherd/cdr.jsonl"

volumes:
  state:
