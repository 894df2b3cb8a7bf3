"""The real supervisor, timekeeper and control processes, with real or scripted workers."""

# ruff: noqa: E402
from __future__ import annotations

import gc

gc.disable()  # until the first fork, as in `sipherd run`

import os
import select
import signal
import socket
import sys
from dataclasses import replace
from pathlib import Path

from proxy.errors import ConfigError, SipherdError
from workers.process_roles import build_child_process_specs
from workers.runtime.child import ChildProcessContext
from workers.settings.file import load_config
from workers.start import report_upgrade_refusal, run_supervisor
from workers.udp import process as udp_worker

HEARTBEAT_MS = 100


def echo(context: ChildProcessContext) -> int:
    """Reply to each datagram with this process's PID, or misbehave as it requests."""
    sock = socket.socket(fileno=context.sockets[0][0])
    poll = select.poll()
    for fd in (sock.fileno(), context.stop_fd, context.supervisor_liveness_fd):
        poll.register(fd, select.POLLIN)
    while True:
        context.heartbeat()
        for fd, _ in poll.poll(HEARTBEAT_MS):
            if fd != sock.fileno():
                sock.detach()
                return 0
            data, source = sock.recvfrom(2_048)
            if response := run_command(context, data):
                sock.sendto(response, source)


def run_command(context: ChildProcessContext, data: bytes) -> bytes:
    if data == b"crash":
        raise ZeroDivisionError("told to")
    if data == b"segv":
        os.kill(os.getpid(), signal.SIGSEGV)
    while data == b"hang":
        pass
    if data == b"talk":
        for number in range(5_000):
            context.log.info(f"talk {number}", text="x" * 500)
    if data == b"fds":
        return str(len(os.listdir("/proc/self/fd"))).encode()
    return str(os.getpid()).encode()


def ignore_stop(context: ChildProcessContext) -> int:
    """Keep sending heartbeats and ignore the request to stop."""
    while True:
        context.heartbeat()
        select.poll().poll(HEARTBEAT_MS)


def fail_at_startup(context: ChildProcessContext) -> int:
    raise SipherdError("the policy does not compile.")


def crash_at_startup(context: ChildProcessContext) -> int:
    os.kill(os.getpid(), signal.SIGKILL)
    return 0


WORKERS = {
    "sip": udp_worker.run,
    "echo": echo,
    "deaf": ignore_stop,
    "refuse": fail_at_startup,
    "never_up": crash_at_startup,
}


def main(file: str, worker: str) -> int:
    try:
        config = load_config(Path(file))
        specs = [
            replace(spec, entry_point=WORKERS[worker]) if spec.reads_sip_udp_sockets else spec
            for spec in build_child_process_specs(config)
        ]
        with report_upgrade_refusal(Path(file)):
            return run_supervisor(config, specs)
    except (ConfigError, SipherdError) as error:
        print(error, file=sys.stderr)
        return 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
