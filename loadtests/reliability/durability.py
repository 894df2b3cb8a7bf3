"""Write-through durability test: kill MariaDB or sipherd repeatedly at random times.

    python -m loadtests.reliability.durability [--deaths 100] [--seed 1] [--idle 2]

With --idle, a proxy in front of the database closes connections that are idle for that many
seconds. In each round half of the phones are new and half refresh their binding (a separate SQL
statement for four columns). After each kill, every REGISTER that got a 200 must be in the table;
otherwise the exit status is 1.
"""

from __future__ import annotations

import random
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path

from loadtests.databases.mariadb import MariaDb
from loadtests.nodes.servers import wait_for
from loadtests.nodes.storage_node import StorageNode
from loadtests.phones.phone import WAIT_TIMEOUT_S, Phone
from loadtests.phones.wire import build_register
from loadtests.results.command import build_option_parser
from workers.storage.setup import create_tables

_STORAGE_MODE_TOML = 'mode = "single-instance-sql-write-through"\nwait_seconds = 1.0'
USER_COUNT = 60
_ConfirmedCseqByUser = dict[str, int]  # user -> highest CSeq that got a 200


def _receive_and_record_confirmed_cseq(
    phone: Phone, confirmed_cseqs: _ConfirmedCseqByUser, timeout_s: float = WAIT_TIMEOUT_S
) -> bool:
    """Receive the next response and, if it is a 200, record its user and CSeq in `confirmed_cseqs`.
    Return False on timeout.
    """
    response = phone.receive_matching(lambda packet: packet.status, timeout_s)
    if response is not None and response.status == 200:
        user = response.get("call-id").removeprefix("call-")
        cseq = int(response.get("cseq").split()[0])
        confirmed_cseqs[user] = max(confirmed_cseqs.get(user, 0), cseq)
    return response is not None


def _kill_during_register_burst(
    round_number: int,
    rng: random.Random,
    server: MariaDb,
    node: StorageNode,
    phone: Phone,
    confirmed_cseqs: _ConfirmedCseqByUser,
) -> str:
    """Kill MariaDB, sipherd or both during a burst of REGISTERs, and return which."""
    victim = rng.choice(["MariaDB", "sipherd", "both"])
    steady_users = [f"steady{number}" for number in range(USER_COUNT // 2)]
    for user in steady_users:  # so that the next REGISTER is a plain refresh
        assert phone.try_register(user, cseq=2 * round_number + 1) == 200
    users = steady_users + [f"d{round_number}n{number}" for number in range(USER_COUNT // 2)]
    rng.shuffle(users)
    for user in users:
        phone.send(build_register(user, phone.port, cseq=2 * round_number + 2))
    for _ in range(rng.randrange(1, USER_COUNT - 10)):  # kill in the middle of the burst
        assert _receive_and_record_confirmed_cseq(phone, confirmed_cseqs)
    time.sleep(rng.random() * 0.002)
    if victim != "sipherd":
        server.signal(signal.SIGKILL)
    if victim != "MariaDB":
        node.kill()
    while _receive_and_record_confirmed_cseq(phone, confirmed_cseqs, 0.3):
        pass
    if victim != "sipherd":
        server.start()
    return victim


def main() -> int:
    """Run the test and return 1 if a confirmed registration was lost."""
    parser = build_option_parser(__doc__, deaths=100, seed=1, idle=0.0)
    arguments = parser.parse_args()
    rng = random.Random(arguments.seed)
    directory = Path(tempfile.mkdtemp(prefix="sipherd-durability-"))
    server = MariaDb(directory)
    server.idle_timeout_s = arguments.idle
    confirmed_cseqs: _ConfirmedCseqByUser = {}
    node = None
    try:
        server.start()
        url = server.url("durability")
        create_tables(url)
        node = StorageNode(directory, f'urls = ["{url}"]\n{_STORAGE_MODE_TOML}')
        node.config_path.write_text(node.config_path.read_text().replace("= 2000", "= 20000"))
        node.start()
        destination = ("127.0.0.1", node.port)
        phone = Phone("durable", destination)
        for index in range(arguments.deaths):
            victim = _kill_during_register_burst(index, rng, server, node, phone, confirmed_cseqs)
            output = server.execute_sql("SELECT username, cseq FROM location", "durability").split()
            stored_cseqs = dict(zip(output[::2], map(int, output[1::2]), strict=True))
            missing = [user for user, cseq in confirmed_cseqs.items() if stored_cseqs.get(user, 0) < cseq]
            if missing:
                print(f"kill {index} ({victim}): confirmed but lost: {sorted(missing)[:5]}")
                return 1
            if victim != "MariaDB":
                node.start()
            phone.discard_received()
            with Phone("other", destination) as other_phone:
                wait_for(lambda to=other_phone, username=f"after{index}": to.try_register(username) == 200, 60)
        print(f"{arguments.deaths} kills, {len(confirmed_cseqs)} confirmed registrations, none lost")
    finally:
        if node is not None:
            node.cleanup()
        server.stop()
        shutil.rmtree(directory, ignore_errors=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
