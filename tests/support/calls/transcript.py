"""Runs a transcript against a policy in conf/examples, using the public `PolicyKit`.

    kit residential users=alice:wonderland profiles=trunk
    request INVITE sip:bob@example.com password=wonderland
    ----
    192.0.2.1:5060 100 Trying
    192.0.2.2:5060 INVITE sip:bob@192.0.2.2:5060

A block has one command per line, `----`, the messages that the proxy sent, and an empty line. Lines
starting with # are comments. The commands are:

    kit SCRIPT [users=NAME:PASSWORD,…] [profiles=NAME,…]   must come first
    register USER CONTACT [source=] [q=]   add a binding
    alias ADDRESS ADDRESS                  add an alias row
    address GROUP NETWORK [info=]          add an address row
    trunk USER ADDRESS [contacts=URI,…] [numbers=] [settings=JSON]   add a PBX account
    request METHOD URI [from= source= password= headers="A: b|C: d"]
    answer ADDRESS STATUS [headers=]       respond to the last request sent to ADDRESS
    follow METHOD [listener=]              in-dialog request from the caller of the last 2xx
    hangup                                 the caller cancels
    wait SECONDS                           advance the time
    show NAME…                             also print these headers from now on
    gateway NAME [up=] [calls=]            mark a gateway down (up=) or set its call count
    size PROFILE VALUE                     print the size of a profile
    log                                    print the log events
    remaining                              print the remaining transactions and timers
"""

from __future__ import annotations

import json
import re
import tomllib
from collections.abc import Callable
from pathlib import Path

from proxy.features.auth.trunk_values import split_list
from sipherd.testing import CALLER, PolicyKit
from sipherd.testing.fake_worker import Sent
from tests.support.calls.flow import run_command

EXAMPLES = Path(__file__).resolve().parents[3] / "conf" / "examples"
SIGNATURE = re.compile(r"(;did=|;k=|;tag=|nonce=\")[0-9a-f.-]{8,}")


class Transcript:
    """The interpreter state of one transcript."""

    def __init__(self) -> None:
        self.kits: list[PolicyKit] = []
        self.printed_headers: list[str] = []
        self.requests: dict[str, Sent] = {}
        self.answers: list[Sent] = []
        self.verbs: dict[str, Callable[..., list[str]]] = {
            name: getattr(self, f"do_{name}")
            for name in (
                *("kit", "register", "alias", "address", "trunk", "request", "answer", "follow"),
                *("hangup", "gateway", "wait", "show", "size", "log", "remaining"),
            )
        }

    @property
    def kit(self) -> PolicyKit:
        return self.kits[-1]

    def run(self, block: list[str]) -> list[str]:
        """Run a block of commands and return their output lines."""
        return [line for command in block for line in run_command(self.verbs, command)]

    def format_sent(self, sent: list[Sent]) -> list[str]:
        lines = []
        for datagram in sent:
            message = datagram.message
            if message.is_request and message.method not in ("ACK", "CANCEL"):
                self.requests[datagram.to.hostport.decode()] = datagram
            elif 200 <= message.status < 300 and message.cseq_method == "INVITE":
                self.answers.append(datagram)
            text = str(datagram)
            for name in self.printed_headers:
                for value in message.named(name.encode()):
                    masked = SIGNATURE.sub(r"\1#", value.decode())
                    text += f" | {name}: {masked}"
            lines.append(text)
        return lines

    def do_kit(self, script: str, users: str = "", profiles: str = "none") -> list[str]:
        passwords = dict(part.split(":") for part in users.split(",")) if users else None
        profile_names = [] if profiles == "none" else profiles.split(",")
        settings = tomllib.loads((EXAMPLES / f"{script}.toml").read_text())
        gateways = settings.get("gateways")
        path = EXAMPLES / f"{script}.py"
        self.kits.append(PolicyKit(path, users=passwords, profiles=profile_names, gateways=gateways))
        return []

    def do_register(self, user: str, contact: str, source: str = "", q: str = "") -> list[str]:
        self.kit.register(f"sip:{user}@example.com", contact, source=source, q=q)
        return []

    def do_gateway(self, name: str, up: str = "yes", calls: str = "0") -> list[str]:
        self.kit.gateway(name, up=bool(up), calls=int(calls))
        return []

    def do_alias(self, alias: str, user: str) -> list[str]:
        self.kit.users.aliases[alias] = user
        return []

    def do_address(self, group: str, network: str, info: str = "") -> list[str]:
        self.kit.add_address(int(group), network, info=info)
        return []

    def do_trunk(
        self, user: str, address: str, contacts: str = "", numbers: str = "", settings: str = "{}"
    ) -> list[str]:
        self.kit.add_trunk(user, addresses=[address], contacts=split_list(contacts), numbers=split_list(numbers))
        self.kit.users.settings[user] = json.loads(settings)
        return []

    def do_request(self, method: str, uri: str, **options: str) -> list[str]:
        sent = self.kit.request(
            method,
            uri,
            caller=options.get("from", "sip:alice@example.com"),
            to=options.get("to", ""),
            source=options.get("source", CALLER),
            password=options.get("password", ""),
            headers=headers_of(options.get("headers", "")),
        )
        return self.format_sent(sent)

    def do_answer(self, at: str, status: str, headers: str = "") -> list[str]:
        sent = self.kit.answer(self.requests[at], int(status), headers=headers_of(headers))
        return self.format_sent(sent)

    def do_follow(self, method: str) -> list[str]:
        return self.format_sent(self.kit.follow_up(self.answers[-1], method))

    def do_hangup(self) -> list[str]:
        return self.format_sent(self.kit.hang_up())

    def do_wait(self, seconds: str) -> list[str]:
        return self.format_sent(self.kit.advance(float(seconds)))

    def do_show(self, *names: str) -> list[str]:
        self.printed_headers = list(names)
        return []

    def do_size(self, profile: str, value: str) -> list[str]:
        worker = self.kit.world.worker
        assert worker.dialog_tracker is not None
        profiles = worker.dialog_tracker.store.profiles
        return [str(profiles.count_dialogs(profile.encode(), value.encode(), worker.wall))]

    def do_log(self) -> list[str]:
        return self.kit.log

    def do_remaining(self) -> list[str]:
        servers, clients, timers = self.kit.world.transaction_and_timer_counts()
        return [f"servers {servers}, clients {clients}, timers {timers}"]


def headers_of(text: str) -> dict[str, str]:
    """Parse header lines separated by | into a dictionary."""
    return dict(line.split(": ", 1) for line in text.split("|") if line)
