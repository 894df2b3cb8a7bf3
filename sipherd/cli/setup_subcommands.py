"""The arguments of the subcommands that prepare a machine and check the result."""

from __future__ import annotations

import re
from argparse import ArgumentTypeError
from functools import partial
from pathlib import Path
from typing import Final

from sipherd.cli.script_output import JSON_ARGUMENT, reporting_change
from sipherd.cli.subcommands import CONFIG_ARGUMENT, Subcommand, add_subcommand, declare_argument

SETUP_SUBCOMMANDS: Final[list[Subcommand]] = []
register_subcommand = partial(add_subcommand, SETUP_SUBCOMMANDS)


def parse_rtp_address(text: str) -> str:
    """Return an IP address, or a local and a public one in rtpengine's notation."""
    from ipaddress import ip_address

    try:
        return "!".join(str(ip_address(each)) for each in re.split("[!=]", text, maxsplit=1))
    except ValueError:
        raise ArgumentTypeError("write 192.0.2.10, or behind NAT 10.0.0.5=192.0.2.10") from None


@register_subcommand(
    "setup",
    declare_argument(
        "parts", nargs="*", metavar="PART", help="keys, database, relay, rotation, backup or services (default: all)"
    ),
    declare_argument(
        "--rtp-address",
        type=parse_rtp_address,
        metavar="IP[=PUBLIC-IP]",
        help="the relay's address (default: this machine's in the network of [listen])",
    ),
    JSON_ARGUMENT,
    CONFIG_ARGUMENT,
)
def set_up_machine(parts: list[str], rtp_address: str | None, as_json: bool, config: Path) -> None:
    """Add what this machine lacks to run the configuration, and start the services.

    It creates a test certificate and the database tables, configures the local rtpengine with its drop-ins, and
    schedules file rotation and backups. A second run changes nothing.
    """
    from sipherd.cluster_setup.host_setup import HostSetup
    from workers.system.systemd_units import SystemdUnits

    with reporting_change(as_json) as report:

        def say_change(text: str) -> None:
            report.fields["changed"] = True
            report.say(text)

        HostSetup(config, SystemdUnits(), say_change, report.warn, rtp_address or "").run(parts)
        if not report.fields["changed"]:
            report.say("Nothing to do.")


@register_subcommand(
    "test-call",
    declare_argument(
        "caller", nargs="?", default="", metavar="CALLER", help="USER@DOMAIN, or USER in the first domain"
    ),
    declare_argument(
        "callee", nargs="?", default="", metavar="CALLEE", help="another user, whose phones may ring for a moment"
    ),
    CONFIG_ARGUMENT,
)
def place_test_call(caller: str, callee: str, config: Path) -> int:
    """Check the running set-up with a call between two users. Exit status 1 if a check fails.

    It checks registration, authentication, routing, audio through the relay, the CDR and the readiness for a failover.
    A user who is not named is created for the call, and removed afterwards.
    """
    from sipherd.cli.call_check import CallCheck
    from workers.settings.file import load_config
    from workers.settings.secret_values import NeededSecrets

    check = CallCheck(load_config(config, NeededSecrets.DATABASES), partial(print, flush=True))
    return 0 if check.run(caller, callee) else 1
