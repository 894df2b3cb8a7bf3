"""The policy that runs if the configuration has `[service]`, and names no script."""

from sipherd.service import Service, install

install(Service)
