"""The option to forward a call without a media relay if none accepts it."""

from __future__ import annotations

from proxy.core.context import WorkerContext


class MediaBypass:
    """Installed in a worker while `[media] when_unavailable` is "bypass"."""


def configure_media_bypass(worker: WorkerContext, when_unavailable: str) -> None:
    """Apply the setting `[media] when_unavailable` to a worker."""
    worker.features[MediaBypass] = MediaBypass() if when_unavailable == "bypass" else None
