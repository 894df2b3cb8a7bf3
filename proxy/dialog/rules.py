"""Configuration of dialog tracking."""

from __future__ import annotations

from proxy.dialog.encoding.layout import FLAGS_BY_OPENSIPS_LETTER
from proxy.dialog.timers.intervals import DialogTimerSettings


class DialogTrackingSettings:
    """The settings for dialog tracking: those of the `[dialog]` section, this node's ID and the call setup timeout.

    `setup_timeout_s` is how long an INVITE may show no activity before its worker is assumed dead.
    It is longer than timer C plus the timeout after a CANCEL.
    """

    def __init__(
        self,
        *,
        node_id: int = 1,
        tracks_all_calls: bool = True,
        refuse_when_full: bool = False,
        default_max_call_duration_s: int = 43_200,
        timer_settings: DialogTimerSettings | None = None,
        rejects_requests_after_end: bool = True,
        setup_timeout_s: int = 301,
        default_sharing_tag: bytes = b"",
        replicated: bool = False,
        is_anycast_cluster: bool = False,
        is_stored_in_database: bool = False,
    ) -> None:
        self.node_id = node_id
        self.tracks_all_calls = tracks_all_calls
        self.refuse_when_full = refuse_when_full
        self.default_max_call_duration_s = default_max_call_duration_s
        self.timer_settings = timer_settings or DialogTimerSettings()
        self.rejects_requests_after_end = rejects_requests_after_end
        self.ended_dialog_retention_s = self.timer_settings.ended_dialog_retention_s
        self.setup_timeout_s = setup_timeout_s
        self.default_sharing_tag = default_sharing_tag
        self.replicated = replicated  # other nodes must learn that a dialog has ended
        self.is_anycast_cluster = is_anycast_cluster  # any node may change a dialog at any time
        self.may_change_node = replicated or is_stored_in_database  # another node may continue a call


def parse_dialog_flag_letters(letters: str) -> int:
    """Convert OpenSIPS' create_dialog flag letters to the stored flag bits."""
    bits = 0
    for letter in letters:
        bit = FLAGS_BY_OPENSIPS_LETTER.get(letter, 0)
        if not bit:
            unknown = "".join(set(letters) - set(FLAGS_BY_OPENSIPS_LETTER))
            raise ValueError(f"valid dialog flags are {''.join(FLAGS_BY_OPENSIPS_LETTER)}, not {unknown}")
        bits |= bit
    return bits
