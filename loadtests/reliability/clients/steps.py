"""What each client must be able to do. A step raises AssertionError if it fails."""

from __future__ import annotations

from typing import Final

from loadtests.nodes.servers import DOMAIN
from loadtests.phones.simple_agent import format_refer_to
from loadtests.reliability.clients.site import SERVER, Client, Site
from loadtests.reliability.ledger.agent import Leg

_LANDLINE: Final = "+4940777001"
_ECHO_PACKETS: Final = 15


def _expect_echo(site: Site, leg: Leg, when: str) -> None:
    """Check that the leg's tone comes back from now on, which proves audio in both directions."""
    goal = leg.audio.loud_packet_count + _ECHO_PACKETS
    site.wait_for(lambda: leg.audio.loud_packet_count >= goal, f"no audio {when}")


def _expect_new_call(site: Site, client: Client, command: str) -> Leg:
    known_count = len(site.incoming_calls)
    client.send(command)
    return site.wait_for(lambda: site.incoming_calls[known_count:], f"no call follows `{command}`")[0]


def _call_client(site: Site, client: Client, caller_is_phone: bool = False) -> Leg:
    client.forget_events()
    leg = site.phone.dial(client.user, DOMAIN) if caller_is_phone else site.carrier.dial(client.user, SERVER)
    site.outgoing_calls.append(leg)
    site.wait_for(lambda: client.has_reported("ringing"), "the client does not ring")
    client.send("answer")
    site.wait_for(lambda: leg.is_up, "the call is not answered")
    _expect_echo(site, leg, "after the answer")
    return leg


def _call_carrier(site: Site, client: Client) -> Leg:
    client.forget_events()
    leg = _expect_new_call(site, client, f"dial {_LANDLINE}")
    site.wait_for(lambda: leg.first_acked_at, "the carrier gets no ACK")
    _expect_echo(site, leg, "after the answer")
    return leg


def _expect_end(site: Site, client: Client) -> None:
    site.wait_for(lambda: client.has_reported("ended"), "the client's call does not end")
    site.run_until(lambda: False, 1.0)  # Janus rejects a call that follows at once


def _client_hangs_up(site: Site, client: Client, leg: Leg) -> None:
    client.send("hang_up")
    site.wait_for(lambda: leg.end_cause == "BYE", "the client's BYE does not arrive")
    _expect_end(site, client)


def _peer_hangs_up(site: Site, client: Client, leg: Leg) -> None:
    leg.agent.hang_up(leg)
    site.wait_for(lambda: leg.bye_status == 200, "the BYE to the client gets no 200")
    _expect_end(site, client)


def register(site: Site, client: Client) -> None:
    def is_registered() -> bool:
        site.run_until(lambda: False, 0.5)
        return site.is_registered(client.user)

    assert site.run_until(is_registered, 90), "the client does not register"  # includes its start
    site.run_until(lambda: False, 1.0)


def incoming_call(site: Site, client: Client) -> None:
    _client_hangs_up(site, client, _call_client(site, client))
    _peer_hangs_up(site, client, _call_client(site, client))


def outgoing_call(site: Site, client: Client) -> None:
    _client_hangs_up(site, client, _call_carrier(site, client))
    _peer_hangs_up(site, client, _call_carrier(site, client))


def hold(site: Site, client: Client) -> None:
    leg = _call_carrier(site, client)
    client.send("hold")
    site.wait_for(lambda: leg.audio.remote_direction != "sendrecv", "the hold does not arrive")
    site.wait_for(lambda: leg.received_ack_count > 1, "the response to the hold gets no ACK")
    site.run_until(lambda: False, 1.0)
    client.send("resume")
    site.wait_for(lambda: leg.audio.remote_direction == "sendrecv", "the resume does not arrive")
    _expect_echo(site, leg, "after the hold")
    _client_hangs_up(site, client, leg)


def held(site: Site, client: Client) -> None:
    leg, statuses = _call_client(site, client), []
    for leg.audio.offered_direction in ("sendonly", "sendrecv"):
        statuses.clear()
        leg.agent.reinvite(leg, statuses.append)
        site.wait_for(lambda: statuses == [200], f"the re-INVITE with {leg.audio.offered_direction} gets no 200")
        site.run_until(lambda: False, 1.0)
    _expect_echo(site, leg, "after the hold")
    _peer_hangs_up(site, client, leg)


def _transfer_to_phone(site: Site, client: Client, transferee: Leg) -> None:
    target = _expect_new_call(site, client, f"transfer {site.phone.user}")
    _expect_end(site, client)
    for leg in (target, transferee):
        _expect_echo(site, leg, "after the transfer")
    target.agent.hang_up(target)
    site.wait_for(lambda: transferee.end_cause == "BYE", "the transferee gets no BYE")


def transfer_as_caller(site: Site, client: Client) -> None:
    _transfer_to_phone(site, client, _call_carrier(site, client))


def transfer(site: Site, client: Client) -> None:
    """The client transfers the carrier to a phone, once as the callee and once as the caller."""
    _transfer_to_phone(site, client, _call_client(site, client))
    transfer_as_caller(site, client)


def transfer_once_listed(site: Site, client: Client) -> None:
    """A client on UDP that ignores the challenge to its REFER can transfer only after the operator has allowed it."""
    leg, known_count = _call_client(site, client), len(site.incoming_calls)
    client.send(f"transfer {site.phone.user}")
    site.wait_for(lambda: "REFER challenge got no response" in site.server.log, "the ignored challenge is not logged")
    assert len(site.incoming_calls) == known_count, "the call was transferred without a password"
    _peer_hangs_up(site, client, leg)
    path, setting = site.server.config_path, f'[auth]\nudp_refer_users = ["{client.user}@{DOMAIN}"]\n'
    path.write_text(path.read_text().replace("[auth]\n", setting))
    site.server.run_command("reload", "-c", str(path)).check_returncode()
    transfer(site, client)


def transferred(site: Site, client: Client) -> None:
    """A phone transfers the client to the carrier."""
    transferor, known_count = _call_client(site, client, caller_is_phone=True), len(site.incoming_calls)
    events: list[str] = []
    transferor.on_event = events.append
    site.phone.send_request(transferor, "REFER", lambda *_: None, format_refer_to(f"sip:{_LANDLINE}@{DOMAIN}"))
    target = site.wait_for(lambda: site.incoming_calls[known_count:], "the transfer target is not called")[0]
    site.wait_for(lambda: target.first_acked_at, "the transfer target gets no ACK")
    site.wait_for(lambda: "transferred" in events, "the transferor gets no NOTIFY of success")
    site.phone.hang_up(transferor)
    _expect_echo(site, target, "after the transfer")
    _client_hangs_up(site, client, target)
