"""Random signals at any time neither stop the server before SIGTERM nor lose data."""

from __future__ import annotations

import contextlib
import os
import random
import signal
import time
from pathlib import Path

import pytest

from proxy.errors import SipherdError
from proxy.shm.repair import check_table_file
from tests.process.sip_phone import SERVER_DOMAIN, OptionsPhone
from tests.support.servers.process_harness import SHORT_TIMEOUT_SETTINGS, Server, wait_for

SUPERVISOR_SIGNALS = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGTTIN, signal.SIGTTOU, signal.SIGCHLD)
CHILD_SIGNALS = (signal.SIGKILL, signal.SIGKILL, signal.SIGSEGV, signal.SIGSTOP)  # sent to a child
STEPS = 60
ENDS_WITHIN_S = 30.0

# The real worker requires the compiled modules.
pytestmark = pytest.mark.compiled


def send_random_signal(server: Server, rng: random.Random) -> None:
    """Send a random signal to the supervisor or to one of its children."""
    if rng.random() < 0.8:
        server.signal(rng.choice(SUPERVISOR_SIGNALS))
        return
    children = [int(pid) for pid in children_of(server).split()]
    if children:
        child, signal_number = rng.choice(children), rng.choice(CHILD_SIGNALS)
        with contextlib.suppress(ProcessLookupError, FileNotFoundError):
            if signal_number != signal.SIGSTOP or has_hang_detection(child):
                os.kill(child, signal_number)


def has_hang_detection(child: int) -> bool:
    """Return True if a hang of this child is detected quickly.

    The validation process of an upgrade is allowed two minutes.
    """
    title = Path(f"/proc/{child}/cmdline").read_bytes()
    return title.startswith(b"sipherd: ") and b"supervisor" not in title


def children_of(server: Server) -> str:
    with open(f"/proc/{server.pid}/task/{server.pid}/children", encoding="ascii") as file:
        return file.read()


def registered(server: Server) -> set[str]:
    """Return the registered users, or none while an upgrade is replacing the control process."""
    try:
        rows = server.ctl("ul_dump")["Domains"][0]["AORs"]
    except SipherdError:
        return set()
    return {row["AOR"].partition("@")[0] for row in rows}


def is_healthy(server: Server, phone: OptionsPhone, name: str) -> bool:
    """Return True if all processes run, with one worker generation, and OPTIONS succeeds."""
    try:
        rows = server.ctl("ps")["Processes"]
    except Exception:  # noqa: BLE001 - control may be one of those that were hit
        return False
    serving = {row["Generation"] for row in rows if row.get("State") == "serving"}
    if len(serving) != 1 or sum("Generation" not in row for row in rows) != 4:
        return False
    phone.send_options("known", name)
    return phone.is_answered(name, 0.5)


@pytest.mark.parametrize("seed", range(2))
def test_server_survives_random_signals_without_losing_bindings(make_server, seed):
    rng = random.Random(seed)
    server = make_server(SHORT_TIMEOUT_SETTINGS, "sip").start()
    confirmed: set[str] = set()
    with OptionsPhone(server) as phone:
        for step in range(STEPS):
            send_random_signal(server, rng)
            user = f"u{step}"
            if any(phone.try_register(user, timeout=0.2, domain=SERVER_DOMAIN) == 200 for _ in range(5)):
                confirmed.add(user)
            assert server.poll_exit_status() is None, server.log
        assert confirmed
        wait_for(lambda: is_healthy(server, phone, f"after{time.monotonic_ns()}"), 90)
        wait_for(lambda: confirmed <= registered(server), 30)
        for _ in range(10):
            send_random_signal(server, rng)
        server.signal(signal.SIGTERM)
        for _ in range(3):
            send_signals_randomly(server, rng)
    assert server.wait(ENDS_WITHIN_S) == 0
    assert not check_table_file(str(server.runtime_dir / "location.table")).errors
    server.start()
    assert confirmed <= registered(server)


def send_signals_randomly(server: Server, rng: random.Random) -> None:
    with contextlib.suppress(ProcessLookupError):
        server.signal(rng.choice(SUPERVISOR_SIGNALS))
