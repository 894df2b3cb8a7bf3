"""The demo's provider: its phones and carriers, and its provisioning through the server's own interfaces."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Sequence
from contextlib import ExitStack, closing
from typing import Any, Final, TypeVar

from proxy.errors import SipherdError
from sipherd.demo import population
from sipherd.demo.node import DemoNode
from sipherd.demo.population import Account
from sipherd.demo.simulated_phone import ANSWERED, CallScript, Carrier, SimulatedPhone
from workers.settings.value_types import Endpoint

_FIRST_HOST: Final = 10
_REFRESH_INTERVAL_S: Final = 50.0
_STAR_CODES: Final = ((population.FORWARDED_LINE, "*727735550142"), (population.DO_NOT_DISTURB_LINE, "*78"))
_CONFIRMATION_S: Final = 0.5  # for which a user listens to the confirmation of a star code

AnyPhone = TypeVar("AnyPhone", bound=SimulatedPhone)


class Provider:
    """The parties around the server. Each has an address of its own in `network`; `stack` closes their sockets."""

    dialler: SimulatedPhone  # has the stolen password of `DEFRAUDED_LINE`

    def __init__(self, network: str, sip: Endpoint, stack: ExitStack) -> None:
        self._network, self._server, self._stack = network, (sip.host, sip.port), stack
        self._next_host = _FIRST_HOST
        self._scripts: dict[str, CallScript] = {}
        self.passwords: dict[str, str] = {}  # by AoR
        self.phones: dict[str, SimulatedPhone] = {}  # by AoR
        self.north = Carrier("north", self._server, self._scripts)
        self.south = Carrier("south", self._server, self._scripts)
        self.voicemail = SimulatedPhone(f"voicemail@{sip}", "", "MediaServer 9.0", self._server, scripts={})

    async def open_gateways(self) -> None:
        """Bind the sockets of the carriers and the voicemail server, whose addresses the configuration needs."""
        for gateway in (self.north, self.south, self.voicemail):
            await self._open(gateway)

    async def add_users(self, node: DemoNode, accounts: Sequence[Account]) -> None:
        """Create users as a portal would, and give each user agent a socket. None registers yet."""
        records: list[dict[str, Any]] = []
        for account in accounts:
            record = {"id": account.aor, "display_name": account.display_name, **account.fields}
            if "members" in account.fields.get("settings", ()):
                records.append(record | {"no_password": True})
                continue
            password = self.passwords[account.aor] = secrets.token_hex(6)
            records.append(record | {"password": password})
            if account.user_agent:
                typed = password[:-1] if account == population.WRONG_PASSWORD_LINE else password
                self.phones[account.aor] = await self._open_phone(account.aor, typed, account.user_agent)
        await node.call_api("PATCH", "users", {"put": records})

    async def populate(self, node: DemoNode) -> None:
        """Add the second carrier, the rate decks and all customers, and bring each customer into its state."""
        await node.call_api("PUT", "gateways/south", {"address": f"sip:{self.south.address}"})
        await asyncio.gather(self._import_rate_decks(node), self._add_customers(node))
        await self._register_phones()
        await self.phones[population.OFFLINE_LINE.aor].unregister()
        self.phones.pop(population.OFFLINE_LINE.aor).close()
        for account, code in _STAR_CODES:
            call = await self.phones[account.aor].play_call(code, CallScript(talk_s=_CONFIRMATION_S))
            if call.status != ANSWERED:
                raise SipherdError(f"the star code {code} of {account.aor} got {call.status}")
        await node.run_command("user", "suspend", population.SUSPENDED_LINE.aor)

    async def keep_registered(self) -> None:
        """Refresh the registrations for ever. A phone that was rejected tries again."""
        while True:
            await asyncio.sleep(_REFRESH_INTERVAL_S)
            await self._register_phones()

    async def _import_rate_decks(self, node: DemoNode) -> None:
        for carrier, deck in population.RATE_DECKS.items():
            await node.run_command("db", "import-rates", carrier, "-", stdin=deck)

    async def _add_customers(self, node: DemoNode) -> None:
        await node.call_api("PATCH", "tenants", {"put": population.TENANTS})
        await self.add_users(node, population.ACCOUNTS)
        block = f"{population.PBX_NUMBER_BLOCK}*@{population.FREIGHT}"
        await node.call_api("PUT", f"aliases/{block}", {"user": population.PBX.aor})
        victim = population.DEFRAUDED_LINE.aor
        self.dialler = await self._open_phone(victim, self.passwords[victim], "AutoDialler 1.0")

    async def _register_phones(self) -> None:
        await asyncio.gather(*(phone.register() for phone in self.phones.values()))

    async def _open_phone(self, aor: str, password: str, user_agent: str) -> SimulatedPhone:
        return await self._open(SimulatedPhone(aor, password, user_agent, self._server, self._scripts))

    async def _open(self, phone: AnyPhone) -> AnyPhone:
        host = f"{self._network}.{self._next_host}"
        self._next_host += 1
        await phone.open_socket(host)
        return self._stack.enter_context(closing(phone))
