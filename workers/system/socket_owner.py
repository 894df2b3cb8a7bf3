"""Finds the system user at the other end of a local connection."""

from __future__ import annotations

import os
import pwd
import socket
import struct
from typing import Final

from workers.system.kernel_addresses import NLM_F_REQUEST

# linux/netlink.h, linux/sock_diag.h, linux/inet_diag.h; see sock_diag(7)
_NETLINK_SOCK_DIAG: Final = 4
_SOCK_DIAG_BY_FAMILY: Final = 20
_ALL_STATES: Final = 0xFFFF_FFFF
_NO_COOKIE: Final = b"\xff" * 8
_PORTS: Final = struct.Struct("!HH")
# nlmsghdr, and inet_diag_req_v2: family, protocol, states, ports, addresses, interface, cookie
_REQUEST: Final = struct.Struct("=IHH8xBB2xI4s16s16s4x8s")
_RESPONSE: Final = struct.Struct("=4xH10x4x4s44x12xII")  # nlmsghdr's type, and inet_diag_msg: ports, UID, inode
_PEER_CREDENTIALS: Final = struct.Struct("iII")  # PID, UID, GID


def read_unix_peer(connection: socket.socket) -> tuple[int, int]:
    """Return the PID and the UID of a Unix socket's peer."""
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)
    pid, uid, _ = _PEER_CREDENTIALS.unpack(credentials)
    return pid, uid


def find_peer_uid(connection: socket.socket) -> int | None:
    """Return the UID that owns the other end of a connection; None if that is closed or on another host."""
    if connection.family == socket.AF_UNIX:
        return read_unix_peer(connection)[1]
    try:
        client, server = connection.getpeername(), connection.getsockname()
        ports = _PORTS.pack(client[1], server[1])
        addresses = [socket.inet_pton(connection.family, each[0]) for each in (client, server)]
        header = _REQUEST.size, _SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST
        request = _REQUEST.pack(
            *header, connection.family, socket.IPPROTO_TCP, _ALL_STATES, ports, *addresses, _NO_COOKIE
        )
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as netlink:
            netlink.send(request)
            response = netlink.recv(1_024, socket.MSG_DONTWAIT)  # the kernel responds during send()
    except OSError:
        return None
    kind, found_ports, uid, inode = _RESPONSE.unpack_from(response)  # an error quotes the request, so it is as long
    # The kernel reports a closed socket as root's, without an inode. Without any, it reports a listener on that port.
    return uid if kind == _SOCK_DIAG_BY_FAMILY and found_ports == ports and inode else None


def is_operator(uid: int) -> bool:
    """Return True for those who may open the control socket: root, and this process's user and group."""
    if uid in (0, os.geteuid()):
        return True
    try:
        user = pwd.getpwuid(uid)
    except KeyError:
        return False
    return os.getegid() in os.getgrouplist(user.pw_name, user.pw_gid)
