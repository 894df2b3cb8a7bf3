"""Validation of media anchoring options: the implementation of `request.anchor_media()`."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import TYPE_CHECKING, Final

from proxy.dialog.encoding.optional_fields import EMERGENCY_FIELD
from proxy.features.dialog_tracking.call_setup.admission import is_emergency_call
from proxy.features.dialog_tracking.profiles import track_call
from proxy.features.media.anchoring import MediaAnchor, load_media_session
from proxy.features.media.profiles import MEDIA_PROFILES
from proxy.features.media.session import MediaSession

if TYPE_CHECKING:
    from proxy.core.proxy_request import ProxyRequest

_CODEC_NAME_PATTERN: Final = re.compile(r"[A-Za-z0-9.\-]{1,32}(/[0-9]{1,6}){0,2}")
# the relay's interface names for caller and callee
CallerAndCalleeRelayInterfaces = tuple[str, str] | None


def anchor_request_media(
    request: ProxyRequest,
    caller_profile: str = "",
    callee_profile: str = "",
    networks: CallerAndCalleeRelayInterfaces = None,
    record: bool = False,
    relay_set: int = 0,
    codecs: Collection[str] = (),
) -> bool:
    """Anchor a new call's media at a relay of the set `relay_set`.

    Return False if there is no such set or the request does not create a tracked call.
    """
    for profile in (caller_profile, callee_profile):
        if profile and profile not in MEDIA_PROFILES:
            raise ValueError(f"a media profile must be one of {', '.join(MEDIA_PROFILES)}, not {profile!r}")
    names = " ".join(networks) if networks else ""
    if networks is not None and len(names.split()) != 2:
        raise ValueError("networks must be two interface names: the caller's and the callee's")
    if isinstance(codecs, str) or (codecs and not all(map(_CODEC_NAME_PATTERN.fullmatch, codecs))):
        raise ValueError('codecs must be a sequence of names such as ("PCMA", "PCMU")')
    if request.fork is not None:
        raise RuntimeError("anchor_media() must be called before the first relay()")
    media = request.worker.features.get(MediaAnchor)
    if media is None or relay_set not in media.relay_client.relay_sets_by_number or request.method != "INVITE":
        return False
    if request.in_dialog or not track_call(request):
        return False
    dialog = request.forwarding.dialog
    if dialog is None:  # a spiral: the call is tracked on its first pass
        return False
    session = MediaSession()
    if request.is_transfer_invite:
        session.callee_profile_guesses = load_media_session(dialog).callee_profile_guesses
    session.relay_set_number = str(relay_set) if relay_set else ""
    session.caller_media_profile, session.callee_media_profile = caller_profile, callee_profile
    session.relay_interface_names, session.codecs = names, " ".join(codecs) if codecs else ""
    session.is_recorded = "yes" if record else ""
    if is_emergency_call(request.forwarding):
        dialog.queue_optional_field_for_next_write(EMERGENCY_FIELD, b"1")
    return media.anchor_call(dialog, session)
