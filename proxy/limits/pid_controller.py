"""The PID controller of FEEDBACK rate limits, which sets the drop rate to reach a target CPU load."""

from __future__ import annotations

from typing import Final, NamedTuple

DROP_RATE_100_PERCENT: Final = 10_000  # drop rates are in hundredths of a percent


class PidGains(NamedTuple):
    """The gains of the PID controller that sets the drop rate of FEEDBACK rate limits.

    Each gain is in percent of requests dropped per unit of error, which is the target CPU load
    minus the actual load.
    """

    ki: float = -25.0
    kp: float = 0.0
    kd: float = 0.0


class PidControllerState(NamedTuple):
    """The state that a PID controller keeps between two steps: the integral and the last error."""

    error_integral: float = 0.0
    last_error: float = 0.0


def run_pid_controller_step(
    gains: PidGains, target_load: float, current_load: float, state: PidControllerState
) -> tuple[int, PidControllerState]:
    """Run one step of the PID controller that drops requests to hold a target CPU load.

    Return the new drop rate and controller state. `target_load` and `current_load` are CPU
    fractions from 0 to 1. The error is `target_load - load`, so it is negative under overload.

    The integral of the error is clamped to prevent windup. It never exceeds zero, so that a long
    idle period does not delay the reaction to an overload. It never falls below the value at which
    all requests are dropped, so that the controller recovers as soon as the overload ends.
    """
    error = target_load - current_load
    total = min(0.0, state.error_integral + error) if state.error_integral < 0 or error < 0 else state.error_integral
    if gains.ki < 0:
        total = max(total, 100.0 / gains.ki)
    percent = gains.kp * error + gains.ki * total + gains.kd * (error - state.last_error)
    return round(min(max(percent, 0.0), 100.0) * DROP_RATE_100_PERCENT / 100), PidControllerState(total, error)


def controller_state_from_drop_rate(gains: PidGains, drop_rate: int) -> PidControllerState:
    """Return the PID controller state that produces `drop_rate`.

    The controller uses it to continue smoothly after a process restart.
    """
    percent = drop_rate * 100 / DROP_RATE_100_PERCENT
    return PidControllerState(percent / gains.ki if gains.ki < 0 else 0.0)
