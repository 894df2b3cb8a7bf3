"""The option to forward a call without a media relay if none accepts it."""

from __future__ import annotations

from proxy.core.context import WorkerContext


class MediaBypass:
    """A marker that lets a new call proceed without a media relay if no relay accepts it. It is
    installed in a worker while `[media] when_unavailable` is "bypass".
    """


def configure_media_bypass(worker: WorkerContext, action_if_no_relay: str) -> None:
    """Set whether a worker forwards a call without a media relay if no relay accepts it. It does so
    if the setting `action_if_no_relay` is "bypass".
    """
    worker.features[MediaBypass] = MediaBypass() if action_if_no_relay == "bypass" else None
