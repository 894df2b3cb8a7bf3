"""Password guessing test: none of ten thousand wrong passwords may be accepted.

    python -m loadtests.reliability.guessing [--tries 10000] [--users 10] [--lines 50]

Every guess is well-formed, uses a nonce from the server and increments the nonce count as a phone
would. Half of the users exist. The correct password is tried before and after, from one phone, to show
that the throttle spares it. Prints JSON. The exit status is 1 if a guess is accepted or the correct
password is rejected.
"""

from __future__ import annotations

import json
import sys
import tempfile
import time
from pathlib import Path
from urllib.parse import quote

from loadtests.nodes.servers import DOMAIN, Sipherd
from loadtests.phones.credentials import Credentials
from loadtests.phones.phone import Phone
from loadtests.phones.wire import ReceivedSipMessage
from loadtests.results.command import build_option_parser

_CORRECT_PASSWORD = "correct-horse"
SERVER_SETTINGS_TOML = """
[auth]
enabled = true
[storage]
urls = ["sqlite:///users.db"]
"""


class PasswordGuesser(Phone):
    """A phone that tries passwords for one user and stores the latest response."""

    def __init__(self, server: tuple[str, int], user: str) -> None:
        super().__init__(quote(user), server)
        self.credentials = Credentials(user, "")
        self.last_response = ReceivedSipMessage(b"")
        self.last_authorization = ""

    def send_credentials(self, authorization: str = "") -> int:
        """Send a REGISTER with the given Authorization header, if any; return the status."""
        self.last_authorization = authorization
        headers = f"Contact: {self.contact}\r\n{authorization}"
        self.send(self.build_request("REGISTER", headers=headers, call_id=f"g-{self.address}"))
        self.last_response = self.receive_final_response("REGISTER")
        return self.last_response.status

    def guess(self, password: str, attempt: int) -> int:
        """Try to register with a password; `attempt` selects the digest algorithm."""
        if not self.credentials.challenge:
            self.send_credentials()
        self.credentials.store_challenge(self.last_response, attempt)
        self.credentials.password = password
        return self.send_credentials(self.credentials.authorization_header("REGISTER", f"sip:{DOMAIN}", "c"))


def run(guess_count: int, user_count: int, phone_count: int) -> dict[str, object]:
    """Try `guess_count` wrong passwords against a new server, and return the report.

    The guesses come from `phone_count` phones and target `user_count` users, half of which exist.
    """
    with tempfile.TemporaryDirectory() as directory:
        server = Sipherd(Path(directory), settings=SERVER_SETTINGS_TOML)
        config = ("-c", str(server.config_path))
        server.run_command("db", "create", *config)
        for number in range(user_count // 2):
            server.run_command("user", "add", f"user{number}@{DOMAIN}", *config, stdin_text=_CORRECT_PASSWORD)
        with server:
            address = (server.host, server.port)
            phone = PasswordGuesser(address, "user0")
            correct_statuses = [phone.guess(_CORRECT_PASSWORD, 0)]
            guessers = [PasswordGuesser(address, f"user{number % user_count}") for number in range(phone_count)]
            started_at = time.monotonic()
            statuses: dict[int, int] = {}
            for number in range(guess_count):
                status = guessers[number % phone_count].guess(f"guess {number}", number)
                statuses[status] = statuses.get(status, 0) + 1
            seconds = time.monotonic() - started_at
            phone.send_credentials()  # for a new challenge
            correct_statuses.append(phone.guess(_CORRECT_PASSWORD, 1))
            statistics = server.statistics("sipherd:")
            return {
                "tries": guess_count,
                "statuses": statuses,
                "right_password": correct_statuses,
                "registered": sorted(server.bindings()),
                "auth_accepted": statistics["sipherd:auth_accepted"],
                "auth_wrong": statistics["sipherd:auth_wrong"],
                "database_questions": statistics["sipherd:auth_fetches"],
                "per_second": round(guess_count / seconds),
            }


def main() -> int:
    """Run the test, print the report and return the exit status."""
    parser = build_option_parser(__doc__, tries=10_000, users=10, lines=50)
    args = parser.parse_args()
    report = run(args.tries, args.users, args.lines)
    print(json.dumps(report, indent=2))
    passed = report["right_password"] == [200, 200]
    return 0 if passed and report["auth_accepted"] == 2 else 1


if __name__ == "__main__":
    sys.exit(main())
