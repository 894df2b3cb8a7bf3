"""What users do in each set-up. A scenario raises AssertionError if it fails."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from loadtests.nodes.servers import DOMAIN, wait_for, wait_until
from loadtests.phones.baresip import Baresip, tone_share
from loadtests.phones.phone import WAIT_TIMEOUT_S
from loadtests.phones.simple_agent import format_refer_to, format_replaces
from loadtests.reliability.asterisk.configuration import (
    ACCOUNT,
    DID,
    EXTENSIONS,
    FORWARDED_DID,
    LANDLINE,
    MID_REGISTRAR_VARIANTS,
    OTHER_DOMAIN,
    OTHER_NUMBER,
    SHARED_EXTENSION,
)
from loadtests.reliability.asterisk.deployment import NAT_IP, Deployment
from loadtests.reliability.asterisk.desk_phone import DeskPhone
from loadtests.reliability.asterisk.steps import (
    accept,
    call_desk_phone,
    check_audio,
    check_echo,
    connect,
    dial,
    hang_up,
)
from loadtests.reliability.ledger.agent import Leg

Scenario = Callable[[Deployment], None]

_SHORT_EXPIRES_S: Final = 20
_PROMPTS_S: Final = 40.0  # longer than a greeting or a menu of the voicemail server

# -- calls between extensions ------------------------------------------------------------------------------------------


def plain_call(site: Deployment) -> None:
    """The callee answers and hangs up."""
    caller, callee = site.phones[:2]
    connect(caller, callee)
    hang_up(callee, caller)


def hold(site: Deployment, checks_audio: bool = True) -> None:
    """The callee holds and resumes, and the caller hangs up. baresip would stop recording after its own hold."""
    caller = site.phones[0]
    with site.desk_phone() as desk:
        call = call_desk_phone(caller, desk)
        for direction in ("sendonly", "sendrecv"):
            desk.change_direction(call, direction)
        if checks_audio:
            check_echo(caller, desk)
        caller.command("hangup")
        desk.expect("BYE")


def relay_hold(site: Deployment) -> None:
    """The callee holds and resumes through a proxy. baresip gets these re-INVITEs itself, and then records no more."""
    hold(site, checks_audio=False)


def blind_transfer(site: Deployment) -> None:
    """The callee transfers the caller."""
    with site.desk_phone() as desk:
        first = call_desk_phone(site.phones[0], desk)
        desk.refer(first, f"{site.phones[1].user}@{DOMAIN}")
        accept(site.phones[1])
        _complete_transfer(site, desk, first)


def attended_transfer(site: Deployment) -> None:
    """The callee holds the caller, consults the target, and connects the two."""
    with site.desk_phone() as desk:
        first, second = call_desk_phone(site.phones[0], desk), desk.new_dialog(site.phones[1].user)
        desk.change_direction(first, "sendonly")
        wait_for_answer = desk.begin_request(second, "INVITE")
        accept(site.phones[1])
        assert wait_for_answer().status == 200
        # If the REFER arrives before Asterisk has bridged the consultation, it may stop sending RTP to the transferee.
        check_echo(site.phones[1], desk)
        refer_to = format_refer_to(second.remote_target, second)
        assert (response := desk.request(first, "REFER", refer_to)).status == 202, response
        _complete_transfer(site, desk, first)


def _complete_transfer(site: Deployment, transferor: DeskPhone, first: Leg) -> None:
    transferor.take("NOTIFY", "SIP/2.0 200")
    transferor.request(first, "BYE")
    check_audio(*site.phones)
    hang_up(*site.phones)


def pickup(site: Deployment) -> None:
    """A colleague takes a ringing call by an INVITE with Replaces."""
    caller = site.phones[0]
    with site.desk_phone() as ringing, site.desk_phone(EXTENSIONS[3]) as colleague:
        ringing.register()
        colleague.register()
        dial(caller, ringing.user)
        ringing_call, call = ringing.wait_for_incoming_dialog(), colleague.new_dialog(ringing.user)
        caller.wait_event("CALL_RINGING")
        replaces = f"Replaces: {format_replaces(ringing_call)}\r\n"
        assert (response := colleague.request(call, "INVITE", replaces)).status == 200, response
        ringing.expect("CANCEL")
        check_echo(caller, colleague)
        assert colleague.request(call, "BYE").status == 200
        caller.wait_event("CALL_CLOSED")


# -- the edge proxy ----------------------------------------------------------------------------------------------------


def wake_app(site: Deployment) -> None:
    """A suspended app is woken, and gets its BYE although it has reconnected once more."""
    caller = site.phones[0]
    with site.desk_phone() as app:
        app.push_parameters = ";pn-provider=fcm;pn-param=project;pn-prid=device-token"
        assert "sip.pns" in app.register().get("feature-caps")
        app.disconnect()
        dial(caller, app.user)
        assert site.push_service.received_pushes.get(timeout=WAIT_TIMEOUT_S)["prid"] == "device-token"
        app.reconnect()
        app.respond_to_call()
        check_echo(caller, app)
        if site.set_up.transport != "udp":
            app.reconnect()
        caller.command("hangup")
        app.expect("BYE")
    assert "device-token" not in site.pbxs[0].log


def refresh_app(site: Deployment) -> None:
    """A suspended app is woken before its registration expires."""
    with site.desk_phone() as app:
        app.push_parameters, app.expires = ";pn-provider=fcm;pn-param=project;pn-prid=sleeper", 70
        app.register()
        app.disconnect()
        push = site.push_service.received_pushes.get(timeout=app.expires)
        assert (push["event"], push["prid"]) == ("refresh", "sleeper"), push
        app.reconnect()


def ring_all_devices(site: Deployment) -> None:
    """A call rings both devices of a user, and the one that stays registered gets the next."""
    caller = site.phones[0]
    with site.desk_phone() as leaving, site.desk_phone() as staying:
        leaving.register()
        staying.register()
        dial(caller, staying.user)
        leaving.respond_to_call(486)
        assert staying.request(staying.respond_to_call(), "BYE").status == 200
        leaving.expires = 0
        leaving.register()
        invite_count = len(staying.received_requests("INVITE", ""))
        dial(caller, staying.user)
        staying.expect("INVITE", after=invite_count)
        assert staying.request(staying.respond_to_call(), "BYE").status == 200


def refresh_across_failover(site: Deployment) -> None:
    """Neither node forwards a softphone's refreshes, and it can be called long after the expiry that it was told."""
    phone = site.start_softphone(EXTENSIONS[3], DOMAIN, _SHORT_EXPIRES_S)

    def count_local_refreshes() -> int:
        return sum(site.pair.active_node.statistics("local_refreshes").values())

    def count_forwarded() -> int:
        return sum(pbx.log.count("REGISTER sip:") for pbx in site.pbxs)

    forwarded = count_forwarded()
    assert forwarded
    assert wait_until(count_local_refreshes, _SHORT_EXPIRES_S, 0.2), "no local response before the failover"
    _cut_power(site)
    assert wait_until(count_local_refreshes, 2 * _SHORT_EXPIRES_S, 0.2), "no local response after the failover"
    assert count_forwarded() == forwarded
    connect(site.phones[0], phone)
    hang_up(phone, site.phones[0])


def busy_lamp(site: Deployment) -> None:
    """A BLF key shows a call after its subscription has been refreshed."""
    with site.desk_phone() as desk:
        unsubscribe = _subscribe_and_refresh(desk, site.phones[1].user, "dialog", "dialog-info+xml")
        connect(site.phones[0], site.phones[1])
        desk.take("NOTIFY", "confirmed")
        hang_up(*site.phones)
        desk.take("NOTIFY", "terminated")
        unsubscribe()


def _subscribe_and_refresh(
    desk: DeskPhone, number: str, event: str, body_type: str, state: str = ""
) -> Callable[[], object]:
    """Subscribe and refresh at once, and expect `state` in both NOTIFYs. Return a function that unsubscribes."""
    dialog, headers = desk.new_dialog(number), f"Event: {event}\r\nAccept: application/{body_type}\r\n"
    for _ in range(2):
        assert (response := desk.request(dialog, "SUBSCRIBE", headers + "Expires: 600\r\n")).status == 200, response
        desk.take("NOTIFY", state)
    return lambda: desk.request(dialog, "SUBSCRIBE", headers + "Expires: 0\r\n")


def offline_extension(site: Deployment) -> None:
    """A call to an extension without a phone does not fail over."""
    with site.desk_phone() as desk:
        assert (response := desk.request(desk.new_dialog(EXTENSIONS[3]), "INVITE")).status == 480, response


def wrong_password(site: Deployment) -> None:
    """Neither health checks nor phones count as failed logins, until one has a wrong password."""
    standby, node = site.asterisks[1], site.pair.active_node
    wait_for(lambda: "From: <sip:probe@" in standby.log)
    assert not re.search("No matching endpoint|Failed to authenticate|InvalidAccountID", standby.log)
    assert "login refused" not in node.log
    with site.desk_phone() as desk:
        desk.credentials.password = "outdated"
        desk.register(401)
    wait_for(lambda: f"login refused source={NAT_IP} user={desk.user}" in node.log)


def drain(site: Deployment) -> None:
    """Users reach each other while they move away from a disabled PBX."""
    node, caller = site.pair.active_node, site.phones[0]
    node.ctl("ds_set_state", state="i", group="pbx", address="pbx1")
    connect(caller, site.phones[1])
    hang_up(*site.phones)
    with site.desk_phone() as moved:
        call = call_desk_phone(caller, moved)
        assert site.asterisks[1].count_channels() == 2
        assert moved.request(call, "BYE").status == 200
    node.ctl("ds_set_state", state="a", group="pbx", address="pbx1")


# -- a customer's PBX --------------------------------------------------------------------------------------------------


def call_did(site: Deployment) -> None:
    """A DID rings its extension, which calls back under that DID."""
    extension, landline, _ = site.phones
    connect(landline, extension, DID)
    hang_up(extension, landline)
    plain_call(site)
    _check_caller_id(site, DID)


def forward_call(site: Deployment) -> None:
    """A forwarded call keeps its caller and names the diverting number."""
    _, landline, mobile = site.phones
    connect(landline, mobile, FORWARDED_DID)
    hang_up(landline, mobile)
    _check_caller_id(site, LANDLINE, FORWARDED_DID)


def claim_foreign_number(site: Deployment) -> None:
    """A former caller's number is replaced with the account's own."""
    extension, _, mobile = site.phones
    connect(extension, mobile, "666")
    hang_up(extension, mobile)
    _check_caller_id(site, ACCOUNT)


def _check_caller_id(site: Deployment, caller: str, diverter: str = "") -> None:
    seen = re.findall(r"call from (\S*) diverted by (\S*)\.", site.asterisks[0].log)[-1]
    assert seen == (caller, diverter), f"the carrier saw {seen}"


# -- voicemail ---------------------------------------------------------------------------------------------------------


def leave_message(site: Deployment) -> None:
    """A rejected call is recorded in the callee's mailbox, whose refreshed subscription reports it."""
    with site.desk_phone() as desk:
        count = len(list(_find_mailbox(site, desk).glob("INBOX/*.wav")))
        desk.register()
        unsubscribe = _subscribe_to_mwi(desk, desk.user)
        dial(site.phones[0], desk.user)
        desk.respond_to_call(486)
        _record_message(site.phones[0], _find_mailbox(site, desk))
        desk.take("NOTIFY", f"Voice-Message: {count + 1}/")
        unsubscribe()
    message = max(_find_mailbox(site, desk).glob("INBOX/*.wav"))
    assert tone_share(message, site.phones[0].tone)[1] > 0.8, "the message lacks the caller's tone"


def keep_tenants_apart(site: Deployment) -> None:
    """Two tenants have an extension 100. Only the one that was called gets MWI, and hears the message."""
    caller = site.phones[0]
    with site.desk_phone(SHARED_EXTENSION, OTHER_DOMAIN) as called, site.desk_phone(SHARED_EXTENSION) as namesake:
        subscriptions = [_subscribe_to_mwi(called, "*97"), _subscribe_to_mwi(namesake, namesake.user)]
        dial(caller, OTHER_NUMBER)
        _record_message(caller, _find_mailbox(site, called))
        called.take("NOTIFY", "Voice-Message: 1/")
        subscriptions.append(_subscribe_to_mwi(namesake, namesake.user, "Voice-Message: 0/"))
        assert not namesake.received_requests("NOTIFY", "Messages-Waiting: yes")
        for unsubscribe in subscriptions:
            unsubscribe()
    phone = _open_mailbox(site, DOMAIN, "vm-no")
    phone.command("hangup")
    phone = _open_mailbox(site, OTHER_DOMAIN, "digits/1")
    phone.command("sndcode", "1")
    assert wait_until(lambda: phone.has_received_tone(caller.tone), _PROMPTS_S, 1), "the message was not played"
    phone.command("hangup")


def confirm_star_code(site: Deployment) -> None:
    """Asterisk confirms the codes for do not disturb and hangs up. Between them, calls go to the mailbox."""
    caller, user = site.phones[:2]
    _dial_star_code(site, user, "*26")
    _wait_for_prompt(site, partial(dial, caller, user.user), "vm-isonphone")
    caller.command("hangup")
    _dial_star_code(site, user, "*26*0")
    plain_call(site)


def _dial_star_code(site: Deployment, phone: Baresip, code: str) -> None:
    _wait_for_prompt(site, partial(dial, phone, code), "auth-thankyou")
    phone.wait_event("CALL_CLOSED")
    assert tone_share(phone.recording(), 0)[0] > 0.2, "the confirmation was not heard"


def _subscribe_to_mwi(desk: DeskPhone, number: str, state: str = "") -> Callable[[], object]:
    return _subscribe_and_refresh(desk, number, "message-summary", "simple-message-summary", state)


def _find_mailbox(site: Deployment, owner: DeskPhone) -> Path:
    return site.asterisks[0].directory / "voicemail" / owner.domain / owner.user


def _record_message(caller: Baresip, mailbox: Path) -> None:
    """Let a caller who is reaching a mailbox talk for two seconds after the greeting."""
    caller.wait_event("CALL_ESTABLISHED")
    wait_for(lambda: any(path.stat().st_size > 32_000 for path in mailbox.glob("tmp/*.wav")), _PROMPTS_S)
    caller.command("hangup")


def _open_mailbox(site: Deployment, domain: str, prompt_for_count: str) -> Baresip:
    """Dial the mailbox code from a tenant's extension 100, and wait until it is told its number of messages."""
    phone = site.start_softphone(SHARED_EXTENSION, domain)
    _wait_for_prompt(site, partial(dial, phone, "*97"), prompt_for_count)
    return phone


def _wait_for_prompt(site: Deployment, action: Callable[[], None], name: str) -> None:
    start = len(site.asterisks[0].log)
    action()
    assert wait_until(lambda: f"Playing '{name}." in site.asterisks[0].log[start:], _PROMPTS_S, 0.2), f"no {name}"


def call_mailbox(site: Deployment) -> None:
    """A user hears the mailbox's prompt, and Asterisk hangs up."""
    phone = site.phones[1]
    earlier = set(phone.directory.glob("*-dec.wav"))
    dial(phone, "*97")
    phone.wait_event("CALL_ESTABLISHED")
    wait_for(lambda: any(tone_share(path, 0)[0] > 0.2 for path in set(phone.directory.glob("*-dec.wav")) - earlier))
    site.asterisks[0].run("channel request hangup all")
    phone.wait_event("CALL_CLOSED")


def outlast_session_timer(site: Deployment) -> None:
    """The party that refreshed Asterisk's session transfers the call to a phone without session timers."""
    target = site.phones[0]
    with site.desk_phone() as desk:
        call = desk.new_dialog(EXTENSIONS[3])
        assert desk.request(call, "INVITE", "Supported: timer\r\nSession-Expires: 90;refresher=uac\r\n").status == 200
        desk.refer(call, f"{target.user}@{DOMAIN}")
        accept(target)
        desk.take("NOTIFY", "SIP/2.0 200")
        desk.request(call, "BYE")
    assert not wait_until(lambda: not site.asterisks[0].count_channels(), 95, 5), "the session has expired"
    target.command("hangup")


# -- failover of sipherd -----------------------------------------------------------------------------------------------


def fail_over(site: Deployment) -> None:
    """A call survives the power loss of the active node, and the phones need not register again for the next."""
    caller, callee = site.phones[:2]
    connect(caller, callee)
    _cut_power(site)
    check_audio(caller, callee)
    if site.set_up.variant == "tcp_listener":  # as the manual warns, Asterisk has lost its connection to the caller
        hang_up(caller, callee)
    else:
        hang_up(callee, caller)
    CALL_SCENARIOS[site.set_up.role][0](site)


def fail_over_and_reconnect(site: Deployment) -> None:
    """Phones whose connections were lost with the active node register again, and end their call."""
    with site.desk_phone() as caller, site.desk_phone(EXTENSIONS[3]) as callee:
        caller.register()
        callee.register()
        call = caller.new_dialog(callee.user)
        wait_for_answer = caller.begin_request(call, "INVITE")
        callee.respond_to_call()
        assert wait_for_answer().status == 200
        site.pair.wait_until_healthy_with_one_active_node()
        _cut_power(site)
        for phone in (caller, callee):
            phone.reconnect()
        assert (response := caller.request(call, "BYE")).status == 200, response
        callee.expect("BYE")


def _cut_power(site: Deployment) -> None:
    site.pair.inject_power_loss(0)
    site.pair.wait_until_healthy_with_one_active_node()


# These run with each kind of anchoring and topology hiding.
CALL_SCENARIOS: Final[dict[str, tuple[Scenario, ...]]] = {
    "edge": (plain_call, hold, blind_transfer, attended_transfer, pickup, wake_app, offline_extension),
    "pool": (plain_call, hold, blind_transfer, attended_transfer, pickup),
    "customer": (call_did, forward_call, claim_foreign_number),
    "voicemail": (leave_message, call_mailbox),
}
KAMAILIO_SCENARIOS: Final = (plain_call, relay_hold, wake_app, offline_extension)


def list_final_scenarios(site: Deployment) -> list[Scenario]:
    """Return the scenarios that run once, after the calls."""
    role, variant, transport = site.set_up
    if variant in MID_REGISTRAR_VARIANTS:
        failovers = [fail_over, refresh_across_failover] if transport == "udp" else [fail_over_and_reconnect]
        return [ring_all_devices, *failovers]
    scenarios: list[Scenario] = [busy_lamp, drain, wrong_password] if role == "edge" else []
    if site.set_up == ("edge", "manual", "tls"):  # once, because it is slow
        scenarios.insert(0, refresh_app)
    if role == "voicemail":
        scenarios += [keep_tenants_apart, confirm_star_code]
    if site.set_up == ("voicemail", "direct_media", "tcp"):  # once, because it is slow
        scenarios.append(outlast_session_timer)
    if transport == "udp":
        scenarios.append(fail_over)
    elif role in ("edge", "pool"):
        scenarios.append(fail_over_and_reconnect)
    return scenarios
