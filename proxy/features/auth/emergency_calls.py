"""What an authenticated user's short number means. That depends on the country of the user's public number."""

from __future__ import annotations

from typing import Final

from proxy.core.context import WorkerContext
from proxy.core.request import ServerRequest
from proxy.core.user import User
from proxy.features.auth.known_users import get_number_owner, get_profile
from proxy.numbers.home import Home
from proxy.numbers.short_codes import load_short_codes
from proxy.shm.history import EventKind, HistoryEvent
from proxy.sip.uri import unescape_user

_HABITUAL_FIRST_DIGITS: Final = b"019"  # an outside line, or a long-distance call
_EMERGENCY_DIGITS: Final = 3  # before a shorter number, such as France's 18, the digit more likely begins an extension


def is_emergency_number_for(worker: WorkerContext, user: User, number: bytes) -> bool:
    """Return True for an emergency number of the node or of the user's country."""
    return _is_emergency_number(worker, _find_home(worker, user), number)


def mark_emergency_call(request: ServerRequest, user: User) -> None:
    """Make a request an emergency call if it has an emergency number of its user's country, or one after `*67`."""
    if request.worker.emergency_call_matcher.has_emergency_request_uri(request.message):
        return
    home = _find_home(request.worker, user)
    if _is_emergency_number(request.worker, home, _read_dialled(request, user, home)):
        request.message.has_prefixed_emergency_number = True


def is_call_to_free_short_code(request: ServerRequest, user: User) -> bool:
    """Return True for a call to a number such as 988, unless that is a colleague's extension."""
    home = _find_home(request.worker, user)
    dialled, country = _read_dialled(request, user, home), home.country
    number = load_short_codes(country).parse(dialled.decode("latin-1")) if country and dialled.isdigit() else None
    return number is not None and number.is_essential and not get_number_owner(request.worker, dialled, user.domain)


def report_emergency_call(request: ServerRequest, user: User) -> None:
    """Raise the event `emergency_call`."""
    worker, message = request.worker, request.message
    dialled = _read_dialled(request, user, _find_home(worker, user))
    worker.log.add_to_event_history(
        HistoryEvent(
            EventKind.EMERGENCY_CALL,
            worker.wall_ms,
            user.aor,
            source=request.source.hostport,
            call_id=message.call_id,
            number=dialled or worker.emergency_call_matcher.dialled_number(message.uri),
            account=_find_own_number(worker, user),
        )
    )


def _is_emergency_number(worker: WorkerContext, home: Home, number: bytes) -> bool:
    if worker.emergency_call_matcher.is_emergency_number(number):
        return True
    return number.decode("latin-1") in home.emergency_numbers


def _skip_outside_line(worker: WorkerContext, user: User, home: Home, dialled: bytes) -> bytes:
    """Return the emergency number that a user has dialled after a digit out of habit, as in 9911; else `dialled`."""
    if len(dialled) != _EMERGENCY_DIGITS + 1 or dialled[0] not in _HABITUAL_FIRST_DIGITS:
        return dialled
    text = dialled.decode("latin-1")
    if home.remove_outside_line(text) == text or load_short_codes(home.country).parse(text) is not None:
        return dialled
    return dialled if get_number_owner(worker, dialled, user.domain) else dialled[1:]


def _find_own_number(worker: WorkerContext, user: User) -> bytes:
    """Return a user's public number without waiting for a database; else the user's name."""
    return get_profile(worker, user.aor).number.encode() or user.name


def _find_home(worker: WorkerContext, user: User) -> Home:
    """Return where a user dials. The provider's `Home` is a feature of the worker."""
    home = worker.features.get(Home) or Home()
    return home.of(_find_own_number(worker, user).decode("latin-1"))


def _read_dialled(request: ServerRequest, user: User, home: Home) -> bytes:
    """Return the number in the Request-URI without a prefix such as `*67`; b"" for a service URN."""
    uri = request.message.uri
    if uri.scheme == b"urn":
        return b""
    text = unescape_user(uri.user.partition(b";")[0]).removeprefix(b"+").removesuffix(b"#")
    dialled = home.split_caller_id_prefix(text.decode("latin-1"))[1]
    return _skip_outside_line(request.worker, user, home, dialled.encode("latin-1"))
