"""The set-up of docs/provider.md, with the additions that docs/webrtc.md names for an existing server."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any

from loadtests.nodes.cdr_file import read_cdr_file
from loadtests.nodes.servers import wait_until
from loadtests.nodes.tutorial import add_anchoring, insert_route, replace_patterns, tutorial_config, tutorial_policy
from loadtests.reliability.browsers.office import SERVER, TIMEOUT_S, Office

_MEDIA_SECTION = '[media]\nrtpengine = ["127.0.0.1:2223"]\nmusic = "/var/lib/rtpengine/waiting.wav"\n'
_PICKUP = """
if not await request.pick_up(dialled.removeprefix("*8")):
    request.reply(404)
"""
_PING_INTERVAL_S = 4  # short, so that most calls are pinged
_BILLING_TOLERANCE_S = 1.0
_CDR_WAIT_S = 4 * TIMEOUT_S


class Provider(Office):
    """Users have numbers and a limit of two paid calls, and the client `carrier` is the gateway south."""

    def read_setup(self) -> tuple[str, str]:
        config = replace_patterns(
            tutorial_config(),
            (r"\[listen\]\n", rf'\g<0>wss = ["{SERVER}:443"]\n'),
            (r"\[dialog\]\n", rf"\g<0>options_ping_interval = {_PING_INTERVAL_S}\n"),
            ("north = .*\n", ""),
            ("routing.py", "office.py"),
        )
        policy = insert_route(add_anchoring(tutorial_policy()), 'caller and dialled.startswith("*8")', _PICKUP)
        return config + _MEDIA_SECTION, policy

    def start_gateways(self) -> None:
        super().start_gateways()
        self.carrier = self.client("carrier", "carrier0")

    def new_number(self, user: str) -> str:
        return "+4915112345" if user == "carrier0" else f"+4930555{100 + len(self.clients)}"

    def find_faults(self) -> Iterator[str]:
        """Also compare the CDRs with the calls that the carrier has connected."""
        yield from super().find_faults()
        seconds_by_call_id = self.carrier.connected_seconds()
        wait_until(lambda: seconds_by_call_id.keys() <= self._read_cdrs().keys(), _CDR_WAIT_S, 1)
        cdrs = self._read_cdrs()
        print(f"comparing {len(seconds_by_call_id)} calls of the carrier with {len(cdrs)} CDRs", file=sys.stderr)
        for call_id, seconds in seconds_by_call_id.items():
            cdr = cdrs.get(call_id)
            if cdr is None or abs(cdr["duration"] - seconds) > _BILLING_TOLERANCE_S:
                yield f"the carrier has {seconds} s for {call_id}, but the CDR is {cdr}"
            elif cdr["gateways"] == "south" and not cdr["billed_to"].startswith("+4930555"):
                yield f"no user pays for {cdr}"
        if count := self.server.ctl("profile_get_size", profile="caller")["Profile"]["count"]:
            yield f"{count} ended calls still count towards a limit"

    def _read_cdrs(self) -> dict[str, Any]:
        return {cdr["call_id"]: cdr for cdr in read_cdr_file(self.server.runtime_dir / "cdr.jsonl")}
