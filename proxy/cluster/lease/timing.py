"""The lease's timers, in milliseconds.

A holder that is cut off stops after at most `RENEWAL_INTERVAL_MS + PROBE_TIMEOUT_MS`, or `LEASE_MS`. A standby takes
over `TAKEOVER_SILENCE_MS` after the last renewal, which is up to `RENEWAL_INTERVAL_MS` older than the fault. The second
time must stay the later one.
"""

from __future__ import annotations

from typing import Final

NEVER: Final = -(10**12)

RENEWAL_INTERVAL_MS: Final = 200
RETRY_INTERVAL_MS: Final = 50  # between probes while one has no response
PROBE_TIMEOUT_MS: Final = 400
LEASE_MS: Final = 600  # from the request that a voter has confirmed
# The standby may ask for the virtual IP after this silence. keepalived then waits for three advertisements, and that
# wait overlaps the rest of `TAKEOVER_SILENCE_MS`.
CANDIDATE_SILENCE_MS: Final = 450
TAKEOVER_SILENCE_MS: Final = 900
# After a start, a pause or an outage of its own, a node first waits for connections and ARP entries, which are retried
# once a second. The last holder waits less than the others, because it has the newest data and the calls' media.
LAST_HOLDER_WAIT_MS: Final = 1_200
STANDBY_WAIT_MS: Final = 3_000
# How long a free lease is left to a preferred node, whose keepalived may be stopped.
PREFERENCE_MS: Final = 5_000
