"""Network namespaces on one bridge, with a virtual IP that moves between them.

The phones' namespace contains the bridge. Each node has one interface on it with a static address.
The virtual IP is on one node at a time and is moved as keepalived would move it.
"""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, Self

PHONES_NAMESPACE: Final = "phones"
PHONES_IP: Final = "10.77.0.1"  # address of the phones
VIRTUAL_IP: Final = "10.77.0.10"
NETNS_DIRECTORY: Final = Path("/run/netns")
CLONE_NEWNET: Final = 0x40000000


EXIT_NOT_PERMITTED: Final = 77  # exit status if namespaces are unavailable; argparse uses 2


class NamespacesNotPermitted(Exception):
    """The process may not create network namespaces; the message gives the reason."""


def node_static_address(node_number: int) -> str:
    """Return the static IP address of a node."""
    return f"10.77.0.{100 + node_number}"


class NamespaceNetwork:
    """Context manager that creates one network namespace for the phones and one per node."""

    def __init__(self, nodes: int = 2) -> None:
        self.namespace_prefix = f"sipherd{os.getpid()}"
        self.nodes = range(1, nodes + 1)
        self.virtual_ip_holder = 0  # the node that holds the virtual IP

    def namespace_name(self, namespace: int | str) -> str:
        """Return the namespace name of a node or of the phones."""
        return f"{self.namespace_prefix}-{namespace}"

    def __enter__(self) -> Self:
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that cleanup runs
        try:
            self._create_namespaces()
        except subprocess.CalledProcessError as error:
            self._remove_namespaces()
            raise NamespacesNotPermitted(f"no network namespaces here: {error.stderr.strip()}") from None
        except FileNotFoundError:
            raise NamespacesNotPermitted("no network namespaces here: ip is missing (iproute2)") from None
        return self

    def __exit__(self, *_: object) -> None:
        self._remove_namespaces()

    def _create_namespaces(self) -> None:
        for namespace in (PHONES_NAMESPACE, *self.nodes):
            run_ip_command("netns", "add", self.namespace_name(namespace))
            self.run_ip_command(namespace, "link", "set", "lo", "up")
        self.run_ip_command(PHONES_NAMESPACE, "link", "add", "br0", "type", "bridge")
        self.run_ip_command(PHONES_NAMESPACE, "addr", "add", f"{PHONES_IP}/24", "dev", "br0")
        self.run_ip_command(PHONES_NAMESPACE, "link", "set", "br0", "up")
        for node in self.nodes:
            port = f"node{node}"
            peer = ["peer", "name", "eth0", "netns", self.namespace_name(node)]
            self.run_ip_command(PHONES_NAMESPACE, "link", "add", port, "type", "veth", *peer)
            # A port that has left the bridge would otherwise respond to ARP, so its node could still send.
            self.run_ip_command(PHONES_NAMESPACE, "link", "set", port, "master", "br0", "arp", "off", "up")
            self.run_ip_command(node, "addr", "add", f"{node_static_address(node)}/24", "dev", "eth0")
            self.run_ip_command(node, "link", "set", "eth0", "up")

    def _remove_namespaces(self) -> None:
        for namespace in (PHONES_NAMESPACE, *self.nodes):
            with suppress(subprocess.CalledProcessError, FileNotFoundError):
                run_ip_command("netns", "del", self.namespace_name(namespace))

    def run_ip_command(self, namespace: int | str, *arguments: str) -> None:
        """Run `ip` in a namespace."""
        run_ip_command("-n", self.namespace_name(namespace), *arguments)

    def command_in_namespace(self, namespace: int | str, command: Sequence[str]) -> list[str]:
        """Return the command line that runs `command` in a namespace."""
        return ["ip", "netns", "exec", self.namespace_name(namespace), *command]

    def move_virtual_ip(self, node: int) -> None:
        """Move the virtual IP to a node and flush the phones' ARP entry."""
        if self.virtual_ip_holder:
            self.run_ip_command(self.virtual_ip_holder, "addr", "del", f"{VIRTUAL_IP}/24", "dev", "eth0")
        self.run_ip_command(node, "addr", "add", f"{VIRTUAL_IP}/24", "dev", "eth0")
        # same effect as the gratuitous ARP of a real failover
        self.run_ip_command(PHONES_NAMESPACE, "neigh", "flush", "to", VIRTUAL_IP)
        self.virtual_ip_holder = node

    @contextmanager
    def enter_namespace(self, namespace: int | str) -> Iterator[None]:
        """Switch this thread to a namespace, so that the sockets it opens belong there."""
        with Path("/proc/thread-self/ns/net").open("rb") as original:
            with (NETNS_DIRECTORY / self.namespace_name(namespace)).open("rb") as target:
                set_network_namespace(target.fileno())
            try:
                yield
            finally:
                set_network_namespace(original.fileno())


def run_ip_command(*arguments: str) -> None:
    """Run the iproute2 `ip` command."""
    subprocess.run(["ip", *arguments], check=True, capture_output=True, text=True)


def set_network_namespace(descriptor: int) -> None:
    """Move this thread into the network namespace that the file `descriptor` refers to. This uses
    ctypes because `os.setns` requires Python 3.12.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.setns(descriptor, CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "setns")
