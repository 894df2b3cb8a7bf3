"""Policies for scenarios that want another than conf/routing.py."""

from functools import partial

from proxy.api.request import Policy, Request
from proxy.core.request import Outcome
from proxy.registrar.lookup import target_for
from proxy.sip.header_ids import CONTACT
from proxy.sip.headers import contact_uri

ELSEWHERE = b"sip:voicemail@192.0.2.9:5060"


def with_registrar(policy: Policy) -> Policy:
    """The policy with a registrar in front of it."""

    async def on_request(request: Request) -> None:
        if request.method == "REGISTER":
            request.save()
        else:
            await policy(request)

    return on_request


async def relay_all(request: Request) -> None:
    """Relay to the registered contacts, else to the Request-URI; nothing is refused."""
    targets = request.lookup() if request.is_for_us and not request.in_dialog else []
    if targets:
        request.relay(targets)
    else:
        request.relay()


async def record_all(request: Request) -> None:
    """As relay_all, with Record-Route in every request, and by a media engine if there is one."""
    request.record_route()
    request.anchor_media()
    await relay_all(request)


async def hides(request: Request) -> None:
    """As relay_all, and neither side sees the other."""
    request.hide()
    await relay_all(request)


async def hides_all(request: Request) -> None:
    """The same, and the callee gets another Call-ID."""
    request.hide(call_id=True)
    await relay_all(request)


async def hides_by_users(request: Request) -> None:
    """As `hides`, and Contacts have no parameters."""
    request.hide(user=True, did_in_user=True)
    await relay_all(request)


async def stands_between(request: Request) -> None:
    """Each side has a call of its own with the server."""
    request.stand_between()
    await relay_all(request)


async def stands_with_users(request: Request) -> None:
    """The same, and Contacts keep their users."""
    request.stand_between(user=True)
    await relay_all(request)


async def renegotiates(request: Request) -> None:
    """Who is transferred makes a new offer to the new party."""
    call = await request.transfer(renegotiate=True) if request.method == "REFER" else request
    if call is not None:
        await record_all(call)


async def holds(request: Request) -> None:
    """Who is transferred waits on hold."""
    call = await request.transfer(music="hold") if request.method == "REFER" else request
    if call is not None:
        await record_all(call)


async def tells_the_result(request: Request) -> None:
    """Who transfers hears how it ended, and nothing before."""
    call = await request.transfer(notify="result") if request.method == "REFER" else request
    if call is not None:
        await record_all(call)


async def dismisses(request: Request) -> None:
    """Who transfers is out of it at once."""
    call = await request.transfer(notify="never") if request.method == "REFER" else request
    if call is not None:
        await record_all(call)


async def cancels(request: Request) -> None:
    """Who transfers and hangs up does not want it any more."""
    call = await request.transfer(on_leave="cancel") if request.method == "REFER" else request
    if call is not None:
        await record_all(call)


async def hides_watched(request: Request) -> None:
    """Hidden calls whose sides are asked now and then whether they are there."""
    if request.method == "INVITE" and not request.in_dialog:
        request.create_dialog("Pp")
    await hides(request)


async def stands_watched(request: Request) -> None:
    """The same in calls in which each side speaks to the server."""
    if request.method == "INVITE" and not request.in_dialog:
        request.create_dialog("Pp")
    await stands_between(request)


async def raising(request: Request) -> None:
    """A mistake in the script."""
    raise KeyError(request.method)


async def raising_while_ringing(request: Request) -> None:
    """A mistake behind a relay."""
    request.relay(request.lookup())
    raise KeyError(request.method)


async def thoughtful(request: Request) -> None:
    """As relay_all, after a while."""
    await request.sleep(1)
    await relay_all(request)


async def mute(request: Request) -> None:
    """Forgets to answer."""


async def silent(request: Request) -> None:
    """Drops on purpose."""
    request.drop()


async def voicemail(request: Request) -> None:
    """Busy and unanswered calls go to voicemail."""
    if request.in_dialog:
        await relay_all(request)
        return
    outcome = await request.relay(request.lookup())
    if outcome.status in (408, 480, 486, 487):
        await request.relay([target_for(ELSEWHERE)])


async def follows(request: Request) -> None:
    """Goes where phones redirect their calls, but not for ever."""
    if request.in_dialog:
        request.relay()
        return
    outcome = await request.relay(request.lookup())
    for _ in range(3):
        if outcome.response is None or not 300 <= outcome.status < 400:
            return
        request.record_route()
        contacts = outcome.response.values(CONTACT)
        outcome = await request.relay([target_for(contact_uri(each)) for each in contacts])


async def hides_outside(request: Request) -> None:
    """Shows who calls to phones, and not to whom the call goes if they fail."""
    if request.in_dialog:
        request.relay()
        return
    request.record_route()
    if (await request.relay(request.lookup())).status >= 300:
        request.change_from(display=b"", uri=b"sip:anonymous@example.com")
        request.relay([target_for(ELSEWHERE)])


async def rings_on(request: Request) -> None:
    """One phone's 603 is nobody else's."""
    outcome = await request.relay(request.lookup(), timeout=20, ring_on=True)
    request.log("relay ended", level="debug", status=outcome.status)


async def excuse(request: Request) -> None:
    """Answers by itself after a failure."""
    outcome = await request.relay(request.lookup())
    if outcome.status >= 300:
        request.reply(480, f"Sorry, {outcome.status}")


async def twice_at_once(request: Request) -> None:
    """Two relays without waiting for the first: one fork."""
    request.relay(request.lookup())
    request.relay([target_for(ELSEWHERE)])


async def same_again(request: Request) -> None:
    """After a failure, the same target once more."""
    targets = request.lookup()
    outcome = await request.relay(targets)
    if outcome.status == 486:
        await request.relay(targets)


async def reply_while_ringing(request: Request) -> None:
    """Rings somebody and answers by itself without waiting."""
    request.relay(request.lookup())
    request.reply(480)


async def greedy(request: Request) -> None:
    """Goes on after a success as if there had been none."""
    outcome = await request.relay(request.lookup())
    request.reply(480, f"After {outcome.status}")
    again = await request.relay(request.lookup())
    request.worker.log.debug("second relay", status=again.status)


async def drop_after_failure(request: Request) -> None:
    """Does not want to answer after a failure."""
    await request.relay(request.lookup())
    request.drop()


class Never:
    """Something that is no outcome of a relay."""

    def __await__(self):  # type: ignore[no-untyped-def]
        yield 7


async def waits_for_nothing(request: Request) -> None:
    """Awaits what the core does not know."""
    await Never()  # type: ignore[no-untyped-call]


async def waits_for_another(request: Request) -> None:
    """Awaits an outcome that nobody will ever set."""
    await Outcome()


async def impatient(request: Request) -> None:
    """Waits for nobody for long, and hides who calls."""
    if request.in_dialog:
        await relay_all(request)
        return
    request.change_from(display=b"", uri=b"sip:anonymous@example.com")
    request.record_route()
    outcome = await request.relay(request.lookup(), timeout=4, silence=1)
    if outcome.status >= 300:
        await request.sleep(0.5)
        await request.relay([target_for(ELSEWHERE)], timeout=4)


async def limits_told(request: Request) -> None:
    """Says which failure a relay ended with."""
    outcome = await request.relay(request.lookup())
    request.reply(599, f"Relay ended with {outcome.status}")


async def capped(request: Request) -> None:
    """Two calls for each caller at a time; the third is busy."""
    if request.in_dialog:
        request.relay()
        return
    request.record_route()
    caller = request.message.from_uri.decode()
    if request.method == "INVITE" and not request.join_profile("caller", caller, limit=2):
        request.reply(486, "Too many calls")
        return
    request.relay(request.lookup())


async def watched(request: Request) -> None:
    """Calls whose sides are pinged both ways, and that end when a CANCEL crosses their answer."""
    if request.method == "INVITE" and not request.in_dialog:
        request.create_dialog("PpRrE", timeout=1_000)
    await relay_all(request)


async def validating(request: Request) -> None:
    """Says what is wrong with a request inside a dialog, and mends its route."""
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


async def transfers(request: Request, policy: Policy) -> None:
    """Transfers are carried out by the server; the calls are another policy's."""
    call: Request | None = request
    if request.method == "REFER" and request.in_dialog:
        call = await request.transfer()
    if call is not None:
        await policy(call)


async def transfers_for_bob(request: Request, policy: Policy = record_all) -> None:
    """What others ask for is left to the other side."""
    is_bob = request.message.from_tag == b"bob"
    await (transfers(request, policy) if is_bob else policy(request))


async def stands_and_transfers_for_bob(request: Request) -> None:
    """The same in calls in which each side speaks to the server."""
    await transfers_for_bob(request, stands_between)


async def hides_and_transfers(request: Request) -> None:
    """Hidden calls."""
    await transfers(request, hides_all)


async def hides_and_plays_music(request: Request, policy: Policy = hides) -> None:
    """Hidden calls; who is transferred waits at a media server."""
    call = (
        await request.transfer(music="sip:moh@192.0.2.9") if request.method == "REFER" else request
    )
    if call is not None:
        await policy(call)


async def stands_and_plays_music(request: Request) -> None:
    """The same in calls in which each side speaks to the server."""
    await hides_and_plays_music(request, stands_between)


async def stands_and_transfers(request: Request) -> None:
    """Calls in which each side speaks to the server."""
    await transfers(request, stands_between)


async def stands_before_bob(request: Request) -> None:
    """The same, if this user is called."""
    await transfers(request, partial(stands_before, b"bob"))


async def stands_before_carol(request: Request) -> None:
    """The same with another user."""
    await transfers(request, partial(stands_before, b"carol"))


async def stands_before(user: bytes, request: Request) -> None:
    """Each side speaks to the server in calls to one user."""
    if request.uri.user == user and not request.in_dialog:
        request.stand_between()
    else:
        request.record_route()
    await relay_all(request)


async def plays_music(request: Request, notify: str = "progress", anew: bool = False) -> None:
    """Who is transferred waits at a media server."""
    call: Request | None = request
    if request.method == "REFER" and request.in_dialog:
        call = await request.transfer(notify=notify, music="sip:moh@192.0.2.9", renegotiate=anew)
    if call is not None:
        await record_all(call)


async def plays_music_to_an_offer(request: Request) -> None:
    """The same, and who is transferred is asked for an offer first."""
    await plays_music(request, anew=True)


async def plays_music_and_dismisses(request: Request) -> None:
    """The same, and who transfers is out of it at once."""
    await plays_music(request, "never")


async def parks(request: Request, music: str = "") -> None:
    """Numbers that begin with 70 are parking places, and who calls 799 waits there at once."""
    place = request.uri.user
    if request.method == "REFER":
        call = await request.transfer()
        if call is not None:
            await parks(call, music)
    elif request.in_dialog:
        request.relay()
    elif place == b"799":
        if not request.park(place, seconds=20, back_to="sip:bob@example.com", music=music):
            request.reply(486, "Somebody Waits There")
    elif not place.startswith(b"70"):
        request.record_route()
        request.relay(request.lookup())
    elif request.transferred_by or not await request.fetch(place, strangers=True):
        is_parked = request.park(place, music=music)
        if not is_parked:
            request.reply(486, "Somebody Waits There")


async def parks_with_music(request: Request) -> None:
    """The same, and a media server plays."""
    await parks(request, "sip:moh@192.0.2.9")


async def announces(request: Request) -> None:
    """A caller hears how much he has, talks, and hears what is left."""
    if request.method == "INVITE" and not request.in_dialog and request.uri.host != b"192.0.2.9":
        if request.dialog is None:
            request.on_hang_up(request.uri.raw)
            request.relay([target_for(b"sip:before@192.0.2.9")])
            return
        request.on_hang_up("sip:after@192.0.2.9")
    await record_all(request)


async def parks_hidden(request: Request) -> None:
    """The same, and neither side sees the other, nor where somebody waits."""
    if request.method == "INVITE" and not request.in_dialog:
        request.hide()
    await parks(request)


async def picks_up(request: Request, policy: Policy = record_all) -> None:
    """*8 and a user takes what rings there."""
    if not request.uri.user.startswith(b"*8") or request.in_dialog:
        await transfers(request, policy)
    elif not await request.pick_up(request.uri.user[2:]):
        request.reply(404)


async def stands_and_picks_up(request: Request) -> None:
    """The same with calls in which each side speaks to the server."""
    await picks_up(request, stands_between)
