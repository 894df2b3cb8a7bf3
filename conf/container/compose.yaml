# One node with authentication and CDRs on the host's network; see docs/containers.md.
services:
  sipherd:
    image: sipherd
    build: { context: ../.., dockerfile: conf/container/Containerfile }
    entrypoint: [sh, -ec, "sipherd db create; exec sipherd run"]
    environment:
      PUBLIC_IP: ${PUBLIC_IP:?set it to the address at which phones reach this host}
      LOCAL_IP: ${LOCAL_IP:-auto}
    # With published ports, phones that send while the container is being replaced would lose their source addresses.
    network_mode: host
    volumes: ["./compose.toml:/etc/sipherd/sipherd.toml:ro", "state:/var/lib/sipherd"]
    restart: unless-stopped
    stop_grace_period: 30s

volumes:
  state:
