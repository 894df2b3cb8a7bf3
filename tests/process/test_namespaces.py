"""The failover tests rely on an unplugged node being cut off in both directions."""

import select
import socket
from contextlib import ExitStack

import pytest

from loadtests.machine.namespaces import PHONES_IP, PHONES_NAMESPACE, NamespaceNetwork, NamespacesNotPermitted


@pytest.mark.parametrize("is_plugged", [True, False])
def test_node_reaches_the_phones_only_through_the_bridge(is_plugged):
    with ExitStack() as stack:
        try:
            network = stack.enter_context(NamespaceNetwork(1))
        except NamespacesNotPermitted as error:
            pytest.skip(str(error))
        if not is_plugged:
            network.run_ip_command(PHONES_NAMESPACE, "link", "set", "node1", "nomaster")
        with network.enter_namespace(PHONES_NAMESPACE):
            phone = stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        phone.bind((PHONES_IP, 5060))
        with network.enter_namespace(1), socket.socket(type=socket.SOCK_DGRAM) as node:
            node.sendto(b"\r\n", (PHONES_IP, 5060))
        assert bool(select.select([phone], [], [], 10 if is_plugged else 1.5)[0]) == is_plugged
