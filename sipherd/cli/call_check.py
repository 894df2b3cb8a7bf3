"""`sipherd test-call`: checks a running set-up from end to end, with a call between two of its users."""

from __future__ import annotations

import asyncio
import io
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from ipaddress import ip_address
from typing import Any, Final

from proxy.errors import SipherdError
from sipherd.cli.user_subcommands import send_quietly
from sipherd.cluster_admin.status import read_status
from sipherd.cluster_admin.switchover import call_server, wait_for
from sipherd.demo.account_phone import AccountPhone
from workers.cdrs.copies import CdrCopies
from workers.cdrs.selection import Selection
from workers.provisioning.credentials import read_credentials
from workers.provisioning.user_commands import UserAccount
from workers.settings.sections import Config
from workers.system.clocks import wall_ms

_READY_TIMEOUT_S: Final = 30.0  # a node that has just joined is still copying the users
_TALK_S: Final = 1.0
_CDR_TIMEOUT_S: Final = 30
_CDR_TAIL_BYTES: Final = 16 << 20


class _WarningsOnly:
    """The `Report` of a temporary user's changes."""

    def __init__(self, say: Callable[[str], None]) -> None:
        self.fields: dict[str, Any] = {"changed": False}
        self._say = say

    def say(self, text: str) -> None:
        """Omit a result."""

    def warn(self, text: str) -> None:
        """Print a warning."""
        self._say(f"{'Test users':<13} {text}")


class CallCheck:
    """One test call. `say` gets a line for each result."""

    def __init__(self, config: Config, say: Callable[[str], None]) -> None:
        self._config, self._say = config, say
        self._subject = f"sipherd test call {secrets.token_hex(8)}"
        self._has_failed = False
        listeners = [each for each in config.listen.udp if ip_address(each.host).version == 4]
        if not listeners:
            raise SipherdError("the test call needs an IPv4 address in [listen] udp")
        self._server = listeners[0].host, listeners[0].port

    def run(self, caller: str, callee: str) -> bool:
        """Make all checks, and return True if they pass. A temporary user replaces an empty name."""
        call_server(self._config.node.runtime_dir, "uptime")  # says so if the server is not running
        if self._config.cluster.sharing_tag_names:
            self._check_failover()
        started_ms = wall_ms()
        with ExitStack() as stack:
            users = [user or stack.enter_context(self._using_temporary_user()) for user in (caller, callee)]
            call_id = asyncio.run(self._run_phones(*map(self._create_phone, users)))
        if call_id and self._config.dialog.cdr_file:
            is_written = wait_for(lambda: self._has_cdr(call_id, started_ms), _CDR_TIMEOUT_S)
            self._report("CDR", is_written, "written" if is_written else f"none within {_CDR_TIMEOUT_S} s")
        self._describe_gateways()
        self._say("The test call has FAILED." if self._has_failed else "The test call has succeeded.")
        return not self._has_failed

    def _report(self, topic: str, is_ok: bool, text: str) -> bool:
        self._has_failed |= not is_ok
        self._say(f"{topic:<13} {'' if is_ok else 'FAILED: '}{text}")
        return is_ok

    def _check_failover(self) -> None:
        def list_problems() -> list[str]:
            try:
                return [problem["text"] for problem in read_status(self._config.node.runtime_dir)["problems"]]
            except SipherdError as error:
                return [str(error)]

        problems = [] if wait_for(lambda: not list_problems(), _READY_TIMEOUT_S) else list_problems()
        self._report("Failover", not problems, "; ".join(problems) or "would succeed")

    @contextmanager
    def _using_temporary_user(self) -> Iterator[str]:
        name = f"test-call-{secrets.token_hex(4)}"
        if not (self._config.auth.enabled and self._config.storage.sql_urls):
            yield name
            return
        account = UserAccount(self._config, send_quietly, name, _WarningsOnly(self._say))
        try:
            account.add(secrets.token_hex(16), is_pbx=False, is_forced=False)
            yield name
        finally:
            account.remove(erases=False)

    def _create_phone(self, user: str) -> AccountPhone:
        return AccountPhone(*read_credentials(self._config, user), self._server, self._subject)

    async def _run_phones(self, caller: AccountPhone, callee: AccountPhone) -> str:
        """Return the Call-ID of the call; empty if it was not answered."""
        bind = self._config.cluster.bind
        host = bind.host if bind and self._config.cluster.sharing_tag_names else self._server[0]
        with ExitStack() as stack:
            for phone in (caller, callee):
                stack.enter_context(closing(await phone.open_socket(host)))
            is_registered = await callee.register()
            text = f"{callee.user}@{callee.domain} at {self._server[0]}" if is_registered else callee.last_failure
            if not self._report("Registration", is_registered, text):
                return ""
            try:
                return await self._place_call(caller, callee)
            finally:
                await callee.unregister()

    async def _place_call(self, caller: AccountPhone, callee: AccountPhone) -> str:
        if (leg := await caller.call(callee.user, callee.domain)) is None:
            self._report("Call", False, f"{caller.last_failure}; see `sipherd ctl history {callee.user}`")
            return ""
        await asyncio.sleep(_TALK_S)
        is_right = bool(callee.calls)
        other = f"another party has answered first, such as a phone or the voicemail of {callee.user}"
        if self._report("Call", is_right, "answered" if is_right else other):
            self._check_audio(caller, callee, leg.call_id)
        is_ended = await caller.hang_up(leg) and not callee.calls
        self._report("Hang-up", is_ended, "both parties have left" if is_ended else caller.last_failure or "no BYE")
        return leg.call_id

    def _check_audio(self, caller: AccountPhone, callee: AccountPhone, call_id: str) -> None:
        audio = caller.calls.get(call_id)
        if audio is None or audio.destination is None:
            self._report("Audio", False, "the call has ended by itself, or its answer had no SDP")
            return
        is_direct = any(
            audio.destination == each.transport.get_extra_info("sockname") for each in callee.calls.values()
        )
        path = "without a relay" if is_direct else f"through the relay at {audio.destination[0]}"
        if is_direct and (self._config.media.rtpengine or self._config.media.table):
            self._report("Audio", False, "bypasses the relay: the policy must call anchor_media()")
        elif time.monotonic() - audio.last_packet_at > _TALK_S:
            self._report("Audio", False, f"no RTP returns {path}: check its address and the firewall")
        else:
            self._report("Audio", True, f"in both directions, {path}")

    def _has_cdr(self, call_id: str, started_ms: int) -> bool:
        """Return True if this node has the call's CDR, which in a pair the other node may have written."""
        config = self._config
        if config.keeps_cdr_copies:
            batches = CdrCopies(config).query(started_ms - 1_000, None).read(Selection())
            return any(call_id.encode() in call[1] for calls in batches for call in calls)
        assert config.dialog.cdr_file is not None
        with suppress(FileNotFoundError), config.dialog.cdr_file.open("rb") as file:
            file.seek(max(file.seek(0, io.SEEK_END) - _CDR_TAIL_BYTES, 0))
            return call_id.encode() in file.read()
        return False

    def _describe_gateways(self) -> None:
        """Report the gateways' health, which does not fail the test, because no call goes to them."""
        if self._config.gateways:
            gateways = call_server(self._config.node.runtime_dir, "gateway_list")["Gateways"]
            down = sorted({gateway["name"] for gateway in gateways if not gateway["up"]})
            self._report("Gateways", True, f"not called; down: {', '.join(down) or 'none'}")
