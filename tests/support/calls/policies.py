"""Policies for the scenarios that do not use conf/routing.py, selected by function name."""

from functools import partial

import sipherd
from proxy.core.relay_future import RelayFuture
from tests.support.calls.world import Policy

VOICEMAIL_URI = "sip:voicemail@192.0.2.9:5060"


def with_registrar(policy: Policy) -> Policy:
    """Wrap a policy so that REGISTER requests are saved first."""

    async def route(request: sipherd.Request) -> None:
        if request.method == "REGISTER":
            request.save()
        else:
            await policy(request)

    return route


async def relay_all(request: sipherd.Request) -> None:
    """Relay to the registered contacts, or else to the sipherd.Request-URI; reject nothing."""
    targets = request.lookup() if request.is_for_us and not request.in_dialog else []
    if targets:
        request.relay(targets)
    else:
        request.relay()


async def record_all(request: sipherd.Request) -> None:
    """Relay like `relay_all`, with Record-Route and, if configured, a media relay."""
    request.record_route()
    request.anchor_media()
    await relay_all(request)


async def hide_topology(request: sipherd.Request) -> None:
    """Relay with topology hiding."""
    request.hide_topology()
    await relay_all(request)


async def hide_call_id(request: sipherd.Request) -> None:
    """Relay with topology hiding, including the Call-ID."""
    request.hide_topology(call_id=True)
    await relay_all(request)


async def hide_in_user_part(request: sipherd.Request) -> None:
    """Relay with topology hiding, using Contacts without parameters."""
    request.hide_topology(keep_user=True, dialog_id_in_user=True)
    await relay_all(request)


async def b2bua(request: sipherd.Request) -> None:
    """Relay in B2BUA mode."""
    request.b2bua()
    await relay_all(request)


async def b2bua_keep_user(request: sipherd.Request) -> None:
    """Relay in B2BUA mode, keeping the user parts of Contacts."""
    request.b2bua(keep_user=True)
    await relay_all(request)


async def transfer_renegotiate(request: sipherd.Request) -> None:
    """Perform transfers in which the transferee makes a new SDP offer to the target."""
    if request.method == "REFER":
        await request.transfer(renegotiate=True)
    else:
        await record_all(request)


async def transfer_on_hold(request: sipherd.Request) -> None:
    """Perform transfers with the transferee on hold."""
    if request.method == "REFER":
        await request.transfer(music="hold")
    else:
        await record_all(request)


async def transfer_notify_result(request: sipherd.Request) -> None:
    """Perform transfers that notify the transferor only of the final result."""
    if request.method == "REFER":
        await request.transfer(notify="result")
    else:
        await record_all(request)


async def transfer_notify_never(request: sipherd.Request) -> None:
    """Perform transfers that release the transferor at once."""
    if request.method == "REFER":
        await request.transfer(notify="never")
    else:
        await record_all(request)


async def transfer_cancel_on_leave(request: sipherd.Request) -> None:
    """Perform transfers that are cancelled when the transferor hangs up."""
    if request.method == "REFER":
        await request.transfer(cancel_on_hang_up=True)
    else:
        await record_all(request)


async def hide_with_pings(request: sipherd.Request) -> None:
    """Relay with topology hiding and in-dialog OPTIONS pings to both parties."""
    if request.method == "INVITE" and not request.in_dialog:
        request.create_dialog("Pp")
    await hide_topology(request)


async def b2bua_with_pings(request: sipherd.Request) -> None:
    """Relay in B2BUA mode with in-dialog OPTIONS pings to both parties."""
    if request.method == "INVITE" and not request.in_dialog:
        request.create_dialog("Pp")
    await b2bua(request)


async def raising(request: sipherd.Request) -> None:
    """Raise an exception."""
    raise KeyError(request.method)


async def raising_while_ringing(request: sipherd.Request) -> None:
    """Raise an exception after starting a relay."""
    request.relay(request.lookup())
    raise KeyError(request.method)


async def sleep_then_relay(request: sipherd.Request) -> None:
    """Sleep for a second and then relay like `relay_all`."""
    await request.sleep(1)
    await relay_all(request)


async def no_response(request: sipherd.Request) -> None:
    """Return without responding."""


async def drop(request: sipherd.Request) -> None:
    """Drop the request on purpose."""
    request.drop()


async def voicemail(request: sipherd.Request) -> None:
    """Send busy and unanswered calls to voicemail."""
    if request.in_dialog:
        await relay_all(request)
        return
    outcome = await request.relay(request.lookup())
    if outcome.status in (408, 480, 486, 487):
        await request.relay(VOICEMAIL_URI)


async def follow_redirects(request: sipherd.Request) -> None:
    """Follow up to three 3xx redirects."""
    if request.in_dialog:
        request.relay()
        return
    outcome = await request.relay(request.lookup())
    for _ in range(3):
        if outcome.response is None or not 300 <= outcome.status < 400:
            return
        request.record_route()
        contacts = outcome.response.headers.get_all("Contact", split=True)
        outcome = await request.relay([sipherd.NameAddr(contact).uri for contact in contacts])


async def anonymous_fallback(request: sipherd.Request) -> None:
    """Show the caller's identity to registered phones, but not to the fallback target."""
    if request.in_dialog:
        request.relay()
        return
    request.record_route()
    if (await request.relay(request.lookup())).status >= 300:
        request.change_from(name="", uri="sip:anonymous@example.com")
        request.relay(VOICEMAIL_URI)


async def ring_on_after_6xx(request: sipherd.Request) -> None:
    """Keep the other branches ringing after one phone's 603."""
    outcome = await request.relay(request.lookup(), timeout=20, continue_on_6xx=True)
    request.log("relay ended", level="debug", status=outcome.status)


async def replace_failure(request: sipherd.Request) -> None:
    """Replace a failure response with a local 480."""
    outcome = await request.relay(request.lookup())
    if outcome.status >= 300:
        request.reply(480, f"Sorry, {outcome.status}")


async def two_parallel_relays(request: sipherd.Request) -> None:
    """Start two relays without awaiting the first, which makes one parallel fork."""
    request.relay(request.lookup())
    request.relay(VOICEMAIL_URI)


async def retry_after_486(request: sipherd.Request) -> None:
    """Retry the same targets after a 486."""
    targets = request.lookup()
    outcome = await request.relay(targets)
    if outcome.status == 486:
        await request.relay(targets)


async def reply_while_ringing(request: sipherd.Request) -> None:
    """Start a relay and reply locally without awaiting it."""
    request.relay(request.lookup())
    request.reply(480)


async def relay_after_success(request: sipherd.Request) -> None:
    """Reply and relay again, even after a successful relay."""
    outcome = await request.relay(request.lookup())
    request.reply(480, f"After {outcome.status}")
    again = await request.relay(request.lookup())
    request.log("second relay", "debug", status=again.status)


async def drop_after_failure(request: sipherd.Request) -> None:
    """Drop the request after the relay has failed."""
    await request.relay(request.lookup())
    request.drop()


class UnknownAwaitable:
    """An awaitable that the proxy core does not know."""

    def __await__(self):  # type: ignore[no-untyped-def]
        yield 7


async def await_unknown_object(request: sipherd.Request) -> None:
    """Await an object that the proxy core does not know."""
    await UnknownAwaitable()  # type: ignore[no-untyped-call]


async def await_unfinished_outcome(request: sipherd.Request) -> None:
    """Await a `RelayFuture` that is never completed."""
    await RelayFuture()


async def short_timeouts(request: sipherd.Request) -> None:
    """Relay anonymously with short timeouts, then fall back to voicemail."""
    if request.in_dialog:
        await relay_all(request)
        return
    request.change_from(name="", uri="sip:anonymous@example.com")
    request.record_route()
    outcome = await request.relay(request.lookup(), timeout=4, response_timeout=1)
    if outcome.status >= 300:
        await request.sleep(0.5)
        await request.relay(VOICEMAIL_URI, timeout=4)


async def reply_with_relay_status(request: sipherd.Request) -> None:
    """Reply 599 with the status that the relay ended with."""
    outcome = await request.relay(request.lookup())
    request.reply(599, f"Relay ended with {outcome.status}")


async def two_call_limit(request: sipherd.Request) -> None:
    """Limit each caller to two concurrent calls and reject the third as busy."""
    if request.in_dialog:
        request.relay()
        return
    request.record_route()
    caller = str(request.received.from_uri)
    if request.method == "INVITE" and not request.join_profile("caller", caller, limit=2):
        request.reply(486, "Too many calls")
        return
    request.relay(request.lookup())


async def with_pings(request: sipherd.Request) -> None:
    """Ping both parties with OPTIONS and re-INVITE, and end calls whose CANCEL crosses the 2xx."""
    if request.method == "INVITE" and not request.in_dialog:
        request.create_dialog("PpRrE", timeout=1_000)
    await relay_all(request)


async def validating(request: sipherd.Request) -> None:
    """Report the validation result of an in-dialog INFO, and fix the route of other requests."""
    if request.in_dialog:
        if request.dialog is None:
            request.reply(481)
        elif request.method == "INFO":
            request.reply(599, request.validate_dialog().name)
        else:
            request.fix_route()
            request.relay()
        return
    request.record_route()
    request.relay(request.lookup())


async def transfers(request: sipherd.Request, policy: Policy) -> None:
    """Perform transfers on the server and route all calls with another policy."""
    if request.method == "REFER" and request.in_dialog:
        await request.transfer()
    else:
        await policy(request)


async def transfers_for_bob(request: sipherd.Request, policy: Policy = record_all) -> None:
    """Perform only Bob's transfers; forward other REFERs to the remote party."""
    is_bob = request.from_tag == "bob"
    await (transfers(request, policy) if is_bob else policy(request))


async def b2bua_transfers_for_bob(request: sipherd.Request) -> None:
    """Perform only Bob's transfers, with calls in B2BUA mode."""
    await transfers_for_bob(request, b2bua)


async def hide_transfers(request: sipherd.Request) -> None:
    """Perform transfers, with topology hiding including the Call-ID."""
    await transfers(request, hide_call_id)


async def hide_transfer_music(request: sipherd.Request, policy: Policy = hide_topology) -> None:
    """Perform transfers with music on hold from a media server, with topology hiding."""
    if request.method == "REFER":
        await request.transfer(music="sip:moh@192.0.2.9")
    else:
        await policy(request)


async def b2bua_transfer_music(request: sipherd.Request) -> None:
    """Perform transfers with music on hold from a media server, in B2BUA mode."""
    await hide_transfer_music(request, b2bua)


async def b2bua_transfers(request: sipherd.Request) -> None:
    """Perform transfers, with calls in B2BUA mode."""
    await transfers(request, b2bua)


async def b2bua_to_bob(request: sipherd.Request) -> None:
    """Perform transfers, with B2BUA mode only for calls to Bob."""
    await transfers(request, partial(b2bua_to_user, "bob"))


async def b2bua_to_carol(request: sipherd.Request) -> None:
    """Perform transfers, with B2BUA mode only for calls to Carol."""
    await transfers(request, partial(b2bua_to_user, "carol"))


async def b2bua_to_user(user: str, request: sipherd.Request) -> None:
    """Use B2BUA mode for calls to one user and Record-Route for all others."""
    if request.uri.user == user and not request.in_dialog:
        request.b2bua()
    else:
        request.record_route()
    await relay_all(request)


async def transfer_music(request: sipherd.Request, notify: str = "progress", renegotiate: bool = False) -> None:
    """Perform transfers with music on hold from a media server."""
    if request.method == "REFER" and request.in_dialog:
        await request.transfer(notify=notify, music="sip:moh@192.0.2.9", renegotiate=renegotiate)
    else:
        await record_all(request)


async def transfer_music_renegotiate(request: sipherd.Request) -> None:
    """Perform transfers with music on hold, first asking the transferee for an SDP offer."""
    await transfer_music(request, renegotiate=True)


async def transfer_music_notify_never(request: sipherd.Request) -> None:
    """Perform transfers with music on hold, releasing the transferor at once."""
    await transfer_music(request, "never")


async def parking_slots(request: sipherd.Request, music: str = "") -> None:
    """Treat numbers starting with 70 as parking slots, and park callers to 799 directly."""
    slot = request.uri.user
    if request.method == "REFER":
        await request.transfer()
    elif request.in_dialog:
        request.relay()
    elif slot == "799":
        if not request.park(slot, timeout=20, recall_to="sip:bob@example.com", music=music):
            request.reply(486, "Somebody Waits There")
    elif not slot.startswith("70") and not request.is_registered:
        request.reply(480)
    elif not slot.startswith("70"):
        request.record_route()
        request.relay(request.lookup())
    elif request.transferred_by or not await request.unpark(slot, other_domains=True):
        is_parked = request.park(slot, music=music)
        if not is_parked:
            request.reply(486, "Somebody Waits There")


async def park_with_music(request: sipherd.Request) -> None:
    """Park calls like `parking_slots`, with music on hold from a media server."""
    await parking_slots(request, "sip:moh@192.0.2.9")


async def announcements(request: sipherd.Request) -> None:
    """Play an announcement to the caller before and after each call."""
    if request.method == "INVITE" and not request.in_dialog and request.uri.host != "192.0.2.9":
        if not request.is_transfer:
            request.redirect_on_hang_up(request.uri)
            request.relay("sip:before@192.0.2.9")
            return
        request.redirect_on_hang_up("sip:after@192.0.2.9")
    await record_all(request)


async def hide_park(request: sipherd.Request) -> None:
    """Park calls like `parking_slots`, with topology hiding that also covers the slot."""
    is_transfer_to_slot = request.is_transfer and request.uri.user.startswith("70")
    if request.method == "INVITE" and not request.in_dialog and not is_transfer_to_slot:
        request.hide_topology()
    await parking_slots(request)


async def pickup(request: sipherd.Request, policy: Policy = record_all) -> None:
    """Pick up the call that is ringing at a user when *8 and that user is dialled."""
    if not request.uri.user.startswith("*8") or request.in_dialog:
        await transfers(request, policy)
    elif not await request.pick_up(request.uri.user[2:]):
        request.reply(404)


async def b2bua_pickup(request: sipherd.Request) -> None:
    """Pick up calls like `pickup`, in B2BUA mode."""
    await pickup(request, b2bua)
