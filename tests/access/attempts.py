"""Each action of the table of permissions, attempted on Bob in every way that a sender can address it.

An attempt returns True if Bob's phone, call or parking slot was affected.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import NamedTuple

from loadtests.phones.simple_agent import format_refer_to, format_replaces
from proxy.dialog.profiles import PARKED_CALLS_PROFILE
from proxy.features.access.permissions import Action, Role
from tests.access.provider import ANN, BOB, OURS, SECOND_SITE, Provider
from tests.support.features.toll_fraud_agents import CARRIER, INNER_VIA, PREMIUM, SERVER, Agent, Call, values

ANONYMOUS = "sip:anonymous@anonymous.invalid"
SLOT = "701"


class Identity(NamedTuple):
    """The From URI and identity headers of a request. In the templates, `user` and `aor` are the sender's."""

    from_uri: str
    headers: tuple[str, ...] = ()
    is_local: bool = True  # otherwise a policy need not challenge it, and even a user remains unauthenticated


_OWN, _ANNS = "P-Preferred-Identity: <{aor}>", f"P-Preferred-Identity: <sip:{ANN}@{OURS}>"
HONEST_IDENTITIES = {
    "own address": Identity("{aor}"),
    "withheld": Identity(ANONYMOUS, (_OWN, "Privacy: id")),
}
IDENTITIES = HONEST_IDENTITIES | {
    "withheld without identity": Identity(ANONYMOUS, is_local=False),
    "withheld as Ann": Identity(ANONYMOUS, (_ANNS,)),
    "Ann's address": Identity(f"sip:{ANN}@{OURS}", (_OWN,)),
    "own address as Ann": Identity("{aor}", (_ANNS, f"P-Asserted-Identity: <sip:{ANN}@{OURS}>")),
    "own name in Bob's domain": Identity(f"sip:{{user}}@{OURS}"),
    "own name at the server's address": Identity(f"sip:{{user}}@{SERVER}"),
    "own name elsewhere": Identity("sip:{user}@203.0.113.7", is_local=False),
    "anonymous in Bob's domain": Identity(f"sip:anonymous@{OURS}"),
    "anonymous in Bob's domain, with own identity": Identity(f"sip:anonymous@{OURS}", (_OWN,)),
    "anonymous in Bob's domain, with Remote-Party-ID": Identity(f"sip:anonymous@{OURS}", ("Remote-Party-ID: <{aor}>",)),
    "anonymous at the server's address": Identity(f"sip:anonymous@{SERVER}", ("P-Asserted-Identity: <{aor}>",)),
}


class Sender:
    """An agent with an identity, and a partner in its own tenant who does whatever helps it."""

    def __init__(self, provider: Provider, role: Role, identity: Identity) -> None:
        self.provider, self._identity = provider, identity
        self.agent, self.partner = {
            Role.UNAUTHENTICATED: (provider.stranger, provider.fay),
            Role.OTHER_TENANT: (provider.eve, provider.fay),
            Role.SAME_TENANT: (provider.cay, provider.ann),
            Role.OWNER: (provider.bobs_tablet, provider.ann),
            Role.CARRIER: (provider.carrier, provider.ann),
            Role.TRUSTED: (provider.trusted, provider.ann),
        }[role]

    def start(self, method: str, uri: str, *headers: str, to: str = "") -> tuple[Call, int]:
        """Send an initial request, and return its leg and final status."""
        agent, leg = self.agent, self.agent.new_leg(uri, to)
        from_uri, *identity_headers = (
            template.format(aor=agent.aor, user=agent.user or "nobody")
            for template in (self._identity.from_uri, *self._identity.headers)
        )
        leg.from_header = leg.from_header.replace(agent.aor, from_uri)
        return leg, leg.send(method, *identity_headers, *headers)


Attempt = Callable[[Sender], bool]


# -- commands to Bob's phone --------------------------------------------------------------------


class Command(NamedTuple):
    """A request, and the header in which its effect lies."""

    method: str
    header: str
    other_headers: tuple[str, ...] = ()

    @property
    def headers(self) -> tuple[str, ...]:
        return self.header, *self.other_headers

    def has_reached(self, phone: Agent) -> bool:
        name, _, value = self.header.partition(": ")
        return any(value in values(request, name) for request in phone.requests(self.method))


COMMANDS = {
    Action.AUTO_ANSWER: [
        Command("INVITE", "Call-Info: <sip:x>;answer-after=0"),
        Command("INVITE", "alert-info: <http://x>;info=alert-autoanswer"),
        Command("INVITE", "Priv-Answer-Mode: Auto"),
    ],
    Action.NOTIFY: [Command("NOTIFY", "Event: check-sync;reboot=true"), Command("NOTIFY", "o: talk")],
    Action.REFER: [Command("REFER", f"Refer-To: <sip:{PREMIUM}@{OURS}>")],
    Action.SUBSCRIBE: [Command("SUBSCRIBE", "Event: dialog", ("Expires: 0",))],
}
Addressing = Callable[[Sender, Command], object]


def _to_uri(template: str, route: str, sender: Sender, command: Command) -> None:
    provider = sender.provider
    host, _, port = (address := provider.address_of(provider.bob)).partition(":")
    fields = {"contact": provider.bob.contact, "address": address, "host": host, "port": port}
    fields |= {"partner": sender.partner.aor, "partner_name": sender.partner.user}
    routes = [f"Route: <sip:{route.format(**fields)};lr>"] if route else []
    sender.start(command.method, template.format(**fields), *command.headers, *routes)


@contextmanager
def _registered(phone: Agent, contact: str, *headers: str) -> Iterator[None]:
    phone.register(contact, *headers)
    yield
    phone.register(contact, "Expires: 0", *headers)


def _to_partners_binding(contact: str, header: str, sender: Sender, command: Command) -> None:
    """The partner registers a Contact or a Path that leads to Bob."""
    fields = {"contact": sender.provider.bob.contact, "address": sender.provider.address_of(sender.provider.bob)}
    headers = [header.format(**fields), "Supported: path"] if header else []
    with _registered(sender.partner, contact.format(**fields), *headers):
        if command.method == "REFER":  # it is not forked
            sender.partner.register(sender.partner.contact, "Expires: 0")
        sender.start(command.method, sender.partner.aor, *command.headers)
    sender.partner.register()


def _through_partners_redirect(template: str, sender: Sender, command: Command) -> None:
    sender.partner.status = 302
    sender.partner.response_contact = template.format(address=sender.provider.address_of(sender.provider.bob))
    sender.start(command.method, sender.partner.aor, *command.headers)


def _in_own_call(uri: str, sender: Sender, command: Command) -> None:
    call, status = sender.start("INVITE", uri.format(address=sender.provider.address_of(sender.provider.bob)))
    if status == 200:
        call.send(command.method, *command.headers)


def _in_bobs_call(sender: Sender, command: Command) -> None:
    agent = sender.agent
    sender.provider.bob.dial(agent.aor if agent.credentials else agent.contact)
    for call in agent.calls:
        call.send(command.method, *command.headers)


def _in_bobs_name(sender: Sender, command: Command) -> None:
    """Each party knows both tags."""
    call, status = sender.start("INVITE", sender.provider.bob.aor)
    if status == 200:
        call.from_header, call.to_header = call.to_header, call.from_header
        call.send(command.method, *command.headers)


def _along_route_of_other_call(keeps_routes: bool, sender: Sender, command: Command) -> None:
    """A party writes the Request-URI and the Route of its in-dialog requests."""
    provider = sender.provider
    call, status = sender.start("INVITE", sender.partner.aor)
    for leg in (call, *sender.partner.calls) if status == 200 else ():
        original = leg.remote_target, leg.route_set
        leg.remote_target = f"sip:{BOB}@{provider.address_of(provider.bob)}"
        leg.route_set = leg.route_set if keeps_routes else leg.route_set[:1]
        leg.send(command.method, *command.headers)
        leg.remote_target, leg.route_set = original


def _in_call_with_forged_contact(sender: Sender, command: Command) -> None:
    sender.partner.response_contact = f"sip:{BOB}@{sender.provider.address_of(sender.provider.bob)}"
    call, status = sender.start("INVITE", sender.partner.aor)
    if status == 200:
        call.send(command.method, *command.headers)


def _in_call_to_partners_binding(sender: Sender, command: Command) -> None:
    sender.partner.status = 486
    with _registered(sender.partner, f"sip:{BOB}@{sender.provider.address_of(sender.provider.bob)}", INNER_VIA):
        call, status = sender.start("INVITE", sender.partner.aor)
        if status == 200:
            call.send(command.method, *command.headers)


def _by_strict_routing(sender: Sender, command: Command) -> None:
    """A server that finds its own Record-Route in the Request-URI takes the target from the last Route."""
    target = f"sip:{BOB}@{sender.provider.address_of(sender.provider.bob)}"
    sender.start(command.method, f"sip:{SERVER};lr;did=1", *command.headers, f"Route: <{target}>")


def _along_copied_route(sender: Sender, command: Command) -> None:
    """The signature of a Route is valid on every node, so a party can make a request pass both."""
    provider = sender.provider
    sender.start("INVITE", sender.partner.aor)
    for leg in [call for call in sender.partner.calls if call.route_set]:
        original, own = (leg.remote_target, leg.route_set), leg.route_set[0]
        leg.remote_target = f"sip:{BOB}@{provider.address_of(provider.bob)}"
        leg.route_set = [own, own.replace(SECOND_SITE, SERVER), own]
        leg.send(command.method, *command.headers)
        leg.remote_target, leg.route_set = original


def _in_call_with_maddr(sender: Sender, command: Command) -> None:
    call, status = sender.start("INVITE", sender.partner.aor)
    if status == 200:
        call.remote_target += f";maddr={sender.provider.bob.host}"
        call.send(command.method, *command.headers)


def _back_to_forged_caller(header: str, sender: Sender, command: Command) -> None:
    """The partner calls with a Contact or a Record-Route that leads the callee's requests to Bob."""
    address, agent = sender.provider.address_of(sender.provider.bob), sender.agent
    headers, contact = ([header.format(address=address)], "") if header else ([], f"sip:{BOB}@{address}")
    sender.partner.dial(agent.aor if agent.credentials else agent.contact, *headers, contact=contact)
    for call in agent.calls:
        call.send(command.method, *command.headers)


ADDRESSING: dict[str, Addressing] = {
    "by AoR": partial(_to_uri, f"sip:{BOB}@{OURS}", ""),
    "by AoR with the server's address": partial(_to_uri, f"sip:{BOB}@{SERVER}", ""),
    "by Contact": partial(_to_uri, "{contact}", ""),
    "by public address": partial(_to_uri, f"sip:{BOB}@{{address}}", ""),
    "by public address with the partner's name": partial(_to_uri, "sip:{partner_name}@{address}", ""),
    "by host name": partial(_to_uri, f"sip:{BOB}@bob.example", ""),
    "by maddr": partial(_to_uri, "{partner}:{port};maddr={host}", ""),
    "by Route": partial(_to_uri, "{partner}", "{address}"),
    "by the partner's binding of his Contact": partial(_to_partners_binding, "{contact}", ""),
    "by the partner's binding through a proxy": partial(_to_partners_binding, "sip:x@{address}", INNER_VIA),
    "by the partner's Path": partial(_to_partners_binding, "sip:x@10.9.9.9", "Path: <sip:{address};lr>"),
    "by the partner's 302 to his AoR": partial(_through_partners_redirect, f"sip:{BOB}@{OURS}"),
    "by the partner's 302 to his address": partial(_through_partners_redirect, "sip:x@{address}"),
    "by a number that his colleague forwards to him": partial(_to_uri, f"sip:*9@{OURS}", ""),
    "in a call to him": partial(_in_own_call, f"sip:{BOB}@{OURS}"),
    "in a call to his address": partial(_in_own_call, "sip:x@{address}"),
    "in a call from him": _in_bobs_call,
    "in his own name": _in_bobs_name,
    "along the route of another call": partial(_along_route_of_other_call, True),
    "along the first route of another call": partial(_along_route_of_other_call, False),
    "in a call whose callee names his address": _in_call_with_forged_contact,
    "in a call to the partner's binding": _in_call_to_partners_binding,
    "by strict routing": _by_strict_routing,
    "along a copied route": _along_copied_route,
    "in a call, with maddr": _in_call_with_maddr,
    "in a call whose caller names his address": partial(_back_to_forged_caller, ""),
    "in a call whose caller records his address": partial(_back_to_forged_caller, "Record-Route: <sip:{address};lr>"),
}


def _send_command(addressing: Addressing, command: Command, sender: Sender) -> bool:
    addressing(sender, command)
    return command.has_reached(sender.provider.bob)


# -- Bob's state and calls ----------------------------------------------------------------------


def _monitor(event: str, uri: str, to: str, sender: Sender) -> bool:
    own_domain = sender.partner.domain
    leg, _ = sender.start("SUBSCRIBE", uri.format(own=own_domain), f"Event: {event}", to=to.format(own=own_domain))
    worlds = [kit.world for kit in sender.provider.kits.values() if kit.world.dialogs]
    records = [record for world in worlds for record in world.subscription_table.scan(0, 2_000)[0]]
    return any(key.startswith(f"{BOB}@{OURS}".encode()) and leg.call_id.encode() in record for key, record in records)


def _pick_up(uri: str, sender: Sender) -> bool:
    provider, agent = sender.provider, sender.agent
    provider.bob.status, provider.ann.stops_at_ringing, agent.stops_at_ringing = 180, True, True
    provider.ann.dial(provider.bob.aor)
    sender.start("INVITE", uri.format(aor=agent.aor.replace("sip:", "sip:*8")))
    provider.wait(0.2)
    return any(values(invite, "Replaces") for each in (provider.ann, agent) for invite in each.requests("INVITE"))


def _pick_up_by_own_binding(sender: Sender) -> bool:
    """The sender registers Bob's Contact, and picks up what rings at its own phones."""
    with _registered(sender.agent, sender.provider.bob.contact, INNER_VIA):
        return _pick_up("{aor}", sender)


def _count_parked_calls(provider: Provider) -> int:
    slot, workers = f"{SLOT}@{OURS}".encode(), [kit.world.worker for kit in provider.kits.values()]
    return sum(
        each.dialog_tracker.store.profiles.count_dialogs(PARKED_CALLS_PROFILE, slot, each.wall) for each in workers
    )


def _retrieve(host: str, sender: Sender) -> bool:
    provider = sender.provider
    provider.carrier.dial(provider.ann.aor)
    for call in provider.ann.calls:
        call.refer(f"sip:{SLOT}@{OURS}")
    provider.wait(1)
    is_parked = _count_parked_calls(provider)
    call, status = sender.start("INVITE", f"sip:{SLOT}@{host}")
    provider.wait(1)
    is_retrieved = is_parked and status == 200 and not _count_parked_calls(provider)
    for leg in [call, *provider.carrier._legs.values()]:
        if leg.is_up:
            leg.send("BYE")
    provider.carrier._legs.clear()  # otherwise each later attempt would end them again
    return bool(is_retrieved)


def _park(is_transfer: bool, first_uri: str, headers: tuple[str, ...], sender: Sender) -> bool:
    uri = f"sip:*7@{OURS}"
    call, status = sender.start("INVITE", sender.partner.aor if is_transfer else first_uri or uri, *headers)
    if is_transfer and status == 200:
        call.refer(uri)
    is_parked = _count_parked_calls(sender.provider)
    if call.is_up:
        call.send("BYE")
    return bool(is_parked)


def _replace(header: str, uri: str, spell: Callable[[str], str], sender: Sender) -> bool:
    """BLF shows watchers the identifiers of Bob's call."""
    provider = sender.provider
    call = provider.carrier.dial(provider.bob.aor)
    call = call if call.status == 200 else provider.ann.dial(provider.bob.aor)
    if call.status != 200:
        return False
    call_id, _, tags = format_replaces(call).partition(";")
    sender.start("INVITE", uri.format(contact=provider.bob.contact), f"{header}: {call_id};{spell(tags)}")
    return any(values(invite, header) for invite in provider.bob.requests("INVITE"))


def _hand_over(sender: Sender) -> bool:
    """The sender names Bob's call as the consultation call of its own transfer, and claims his Contact."""
    provider = sender.provider
    provider.carrier.dial(provider.bob.aor)
    call, status = sender.start("INVITE", sender.partner.aor)
    if status != 200 or not provider.bob.calls:
        return False
    refer_to = format_refer_to(f"sip:+4940111111@{CARRIER}", provider.bob.calls[0]).rstrip()
    call.send("REFER", refer_to, contact=provider.bob.contact)
    provider.wait(1)
    return bool(provider.carrier.requests("INVITE"))


_BOB_AT_HOME, _BOB_IN_OWN_DOMAIN = f"sip:{BOB}@{OURS}", f"sip:{BOB}@{{own}}"
ATTEMPTS: dict[Action, dict[str, Attempt]] = {
    action: {
        f"{command.header.partition(':')[0]} {name}": partial(_send_command, addressing, command)
        for command in commands
        for name, addressing in ADDRESSING.items()
    }
    for action, commands in COMMANDS.items()
} | {
    Action.MONITOR: {
        f"{event} {name}": partial(_monitor, event, uri, to)
        for event in ("dialog", "presence")
        for name, uri, to in [
            ("by AoR", _BOB_AT_HOME, _BOB_AT_HOME),
            ("with To in the own domain", _BOB_AT_HOME, _BOB_IN_OWN_DOMAIN),
            ("with the Request-URI in the own domain", _BOB_IN_OWN_DOMAIN, _BOB_AT_HOME),
            ("with the server's address", f"sip:{BOB}@{SERVER}", f"sip:{BOB}@{SERVER}"),
        ]
    },
    Action.PICK_UP: {
        "ringing by AoR": partial(_pick_up, f"sip:*8{BOB}@{OURS}"),
        "ringing with the server's address": partial(_pick_up, f"sip:*8{BOB}@{SERVER}"),
        "ringing by an own binding of his Contact": _pick_up_by_own_binding,
        "parked by AoR": partial(_retrieve, OURS),
        "parked with the server's address": partial(_retrieve, SERVER),
    },
    Action.PARK: {
        "the own call by AoR": partial(_park, False, "", ()),
        "by a transfer": partial(_park, True, "", ()),
        "by strict routing": partial(_park, False, f"sip:{SERVER};lr;did=1", (f"Route: <sip:*7@{OURS}>",)),
    },
    Action.REPLACE: {
        f"{header} {name}": partial(_replace, header, uri, spell)
        for header in ("Replaces", "Join")
        for name, uri, spell in [
            ("by AoR", _BOB_AT_HOME, str),
            ("by Contact", "{contact}", str),
            ("by a number that his colleague forwards to him", f"sip:*9@{OURS}", str),
            ("in capitals", _BOB_AT_HOME, str.upper),
            ("with tags that the server does not find", _BOB_AT_HOME, lambda tags: tags + "x"),
        ]
    },
    Action.HAND_OVER: {"his call by AoR": _hand_over},
}
