"""The fixed and the configured intervals of a dialog's timers."""

from __future__ import annotations

from dataclasses import dataclass

BYE_RESPONSE_TIMEOUT_S = 40  # how long an ended dialog waits for BYE responses: a little over 64*T1
BYE_CONFIRMATION_TIMEOUT_S = 90  # how long a BYE to a gateway is repeated after its first failure
BYE_RECHECK_INTERVAL_S = 3  # interval for checking that our BYEs are still in progress
MEDIA_RELEASE_TIMEOUT_S = 300  # how long an ended dialog waits for an unresponsive media relay
BRIDGED_CALL_HANGUP_WAIT_S = 5  # how long an ended dialog waits for its bridged call to be notified
ACK_TIMEOUT_S = 60  # an answered call without an ACK is ended after this time, as in Kamailio
TRANSFER_RECHECK_INTERVAL_S = 2  # interval for checking that a transfer is still in progress
# delay before another node with the same anycast address handles a call
ANYCAST_TAKEOVER_DELAY_S = 10
# a dialog overdue for this long is assumed to be abandoned by its node
DIALOG_ABANDONED_AFTER_S = 600


@dataclass(frozen=True, slots=True)
class DialogTimerSettings:
    """Configured dialog timer intervals, in seconds, and whether calls with a gateway are pinged by default."""

    options_ping_interval_s: int = 30
    reinvite_ping_interval_s: int = 300
    cancel_2xx_race_timeout_s: int = 5
    ended_dialog_retention_s: int = 5
    reconnect_grace_s: int = 60
    pings_gateway_calls: bool = True
