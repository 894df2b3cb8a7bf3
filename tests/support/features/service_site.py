"""A provider in the policy test kit that has nothing but `[service]`, a carrier and a voicemail server."""

from __future__ import annotations

import re
from urllib.parse import quote

from sipherd.testing import PolicyKit
from sipherd.testing.fake_worker import Sent

HOME, ACME, GLOBEX = "example.com", "acme.example", "globex.example"
GATEWAYS = {"carriers": "203.0.113.1", "voicemail": "192.0.2.20"}


def full_name(user: str) -> str:
    return user if "@" in user else f"{user}@{HOME}"


class ServiceSite(PolicyKit):
    """A user is written as name@domain, or as a name in `HOME`."""

    def __init__(self, country: str, script=None, gateways=GATEWAYS, **service) -> None:
        sets = {name: {"members": {name: {"uri": f"sip:{host}"}}} for name, host in gateways.items()}
        service = {"country": country, **service}
        super().__init__(script, domains=[HOME, ACME, GLOBEX], users={}, gateways=sets, service=service)
        self.hosts = dict(gateways)

    def add(self, user: str, *numbers: str, has_phone: bool = True, **settings) -> str:
        aor = full_name(user)
        self.users.passwords[aor] = "secret"
        self.users.settings[aor] = settings
        self.users.aliases |= {f"sip:{number}@{aor.partition('@')[2]}": f"sip:{aor}" for number in numbers}
        self.hosts[user] = f"198.51.100.{len(self.hosts)}"
        if has_phone:
            self.register(f"sip:{aor}", f"sip:{aor.partition('@')[0]}@{self.hosts[user]}")
        return user

    def set(self, user: str, **settings) -> None:
        self.users.settings[full_name(user)] |= settings

    def dial(self, user: str, number: str, method: str = "INVITE", **headers: str) -> list[Sent]:
        aor = full_name(user)
        uri = number if ":" in number else f"sip:{quote(number, safe='+*()')}@{aor.partition('@')[2]}"
        source = f"{self.hosts[user]}:5060"
        return self.request(method, uri, caller=f"sip:{aor}", source=source, password="secret", headers=headers)

    def call_in(self, number: str, caller: str = "+12025550177", **headers: str) -> list[Sent]:
        uri, source = f"sip:{number}@{HOME}", f"{self.hosts['carriers']}:5060"
        return self.request("INVITE", uri, caller=f"sip:{caller}@carrier.example", source=source, headers=headers)

    def reached(self, sent: list[Sent]) -> str | int:
        """Return the users, and the gateway sets with their numbers, that have got an INVITE; else the last status."""
        names = {host: name for name, host in self.hosts.items()}
        found = []
        for invite in list_invites(sent):
            name = names[invite.to.host.decode()]
            is_gateway = self.users.passwords.get(full_name(name)) is None
            found.append(f"{name} {invite.message.uri.user.decode()}" if is_gateway else name)
        return ", ".join(sorted(found)) or sent[-1].message.status


def list_invites(sent: list[Sent]) -> list[Sent]:
    return [each for each in sent if each.line.startswith("INVITE")]


def address_in(sent: list[Sent], header: str) -> str:
    """Return the user and the host in a header of the last INVITE."""
    return re.search(r"sip:([^>;]*)", list_invites(sent)[-1].header(header))[1]
