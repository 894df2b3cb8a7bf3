# One node with authentication and CDRs behind published ports; see docs/containers.md.
services:
  sipherd:
    image: sipherd
    build: { context: ../.., dockerfile: conf/container/Containerfile }
    entrypoint: [sh, -ec, "sipherd db create; exec sipherd run"]
    environment:
      PUBLIC_IP: ${PUBLIC_IP:?set it to the address at which phones reach this host}
    ports: ["5060:5060/udp", "5060:5060/tcp"]
    volumes: ["./compose.toml:/etc/sipherd/sipherd.toml:ro", "state:/var/lib/sipherd"]
    restart: unless-stopped
    stop_grace_period: 30s

volumes:
  state:
