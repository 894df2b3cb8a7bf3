"""The timers that several parts of the lease share, in milliseconds.

A holder that is cut off stops `OVERDUE_MS + PROBE_TIMEOUT_MS` after its last exchange with the standby. The standby
takes over `TAKEOVER_SILENCE_MS` after that exchange. The second time must stay the later one.
"""

from __future__ import annotations

from typing import Final

NEVER: Final = -(10**12)

RENEWAL_INTERVAL_MS: Final = 200  # between the holder's messages, and between the standby's probes of the virtual IP
RETRY_INTERVAL_MS: Final = 50  # between decisions while a response is missing
OVERDUE_MS: Final = 300  # without a message from a peer; the node then checks its own connection
PROBE_TIMEOUT_MS: Final = 500
LEASE_MS: Final = 600  # from the last message that a peer has confirmed
# The standby may ask for the virtual IP after this silence. keepalived then waits for three advertisements, and that
# wait overlaps the rest of `TAKEOVER_SILENCE_MS`.
CANDIDATE_SILENCE_MS: Final = 450
TAKEOVER_SILENCE_MS: Final = 900
# After a start, a pause or an outage of its own, a node first waits for connections and ARP entries, which are retried
# once a second. After an outage, the last holder gets a head start, because it has the newest data and the media.
LISTENING_MS: Final = 1_200
STANDBY_LISTENING_MS: Final = 3_000
