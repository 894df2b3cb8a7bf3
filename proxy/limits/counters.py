"""Definitions of the statistics counters: shared memory column, name, and gauge flag.

The names are those of OpenSIPS (`group:name`, as `get_statistics` prints them), so OpenSIPS
monitoring works with sipherd. The group `sipherd` holds counters that OpenSIPS lacks.

An in-place upgrade keeps the process table while the old processes still write to it, so a released
column must never move: **add new counters at the end.** Derived values (table usage, uptime) are
not counters; the control process computes them on demand.

The string below a counter is its help text in `sipherd ctl help statistics` and the metrics.
"""

from typing import Final

MEASURES_AT: Final = 256  # first column reserved for the message counts and latency histograms
MEASURES: Final = 1_320  # number of reserved columns
_names: list[str] = []


def column_of(place: int) -> int:
    """Return the shared memory column of the counter at this index of `NAMES`."""
    return place if place < MEASURES_AT else place + MEASURES


def counter(name: str) -> int:
    """Register a counter and return its shared memory column."""
    _names.append(name)
    return column_of(len(_names) - 1)


# core
RCV_REQUESTS: Final = counter("core:rcv_requests")
"""Requests that came."""
RCV_REPLIES: Final = counter("core:rcv_replies")
"""Responses that came."""
FWD_REQUESTS: Final = counter("core:fwd_requests")
"""Requests that were sent on."""
FWD_REPLIES: Final = counter("core:fwd_replies")
"""Responses that were sent on."""
DROP_REQUESTS: Final = counter("core:drop_requests")
"""Requests dropped without an answer, on purpose."""
DROP_REPLIES: Final = counter("core:drop_replies")
"""Responses dropped on purpose."""
ERR_REQUESTS: Final = counter("core:err_requests")
"""Malformed requests. Rising fast: scanners, or a broken phone."""
ERR_REPLIES: Final = counter("core:err_replies")
"""Malformed responses."""
BAD_URIS_RCVD: Final = counter("core:bad_URIs_rcvd")
"""Messages with a malformed URI."""
BAD_MSG_HDR: Final = counter("core:bad_msg_hdr")
"""Messages with a malformed header."""

# sl: stateless responses
SL_1XX_REPLIES: Final = counter("sl:1xx_replies")
"""Answers of class 1xx without a transaction."""
SL_2XX_REPLIES: Final = counter("sl:2xx_replies")
"""Answers of class 2xx without a transaction."""
SL_3XX_REPLIES: Final = counter("sl:3xx_replies")
"""Answers of class 3xx without a transaction."""
SL_4XX_REPLIES: Final = counter("sl:4xx_replies")
"""Answers of class 4xx without a transaction."""
SL_5XX_REPLIES: Final = counter("sl:5xx_replies")
"""Answers of class 5xx without a transaction."""
SL_6XX_REPLIES: Final = counter("sl:6xx_replies")
"""Answers of class 6xx without a transaction."""
SL_SENT_REPLIES: Final = counter("sl:sent_replies")
"""All answers without a transaction."""
SL_SENT_ERR_REPLIES: Final = counter("sl:sent_err_replies")
"""Answers to malformed requests."""
SL_RECEIVED_ACKS: Final = counter("sl:received_ACKs")
"""ACKs for answers without a transaction."""

# tm
TM_RECEIVED_REPLIES: Final = counter("tm:received_replies")
"""Responses that came for a transaction."""
TM_RELAYED_REPLIES: Final = counter("tm:relayed_replies")
"""Responses that went on to the caller."""
TM_LOCAL_REPLIES: Final = counter("tm:local_replies")
"""Responses that were made here."""
TM_UAS_TRANSACTIONS: Final = counter("tm:UAS_transactions")
"""Requests taken on."""
TM_UAC_TRANSACTIONS: Final = counter("tm:UAC_transactions")
"""Branches sent: one for each target of a request."""
TM_2XX_TRANSACTIONS: Final = counter("tm:2xx_transactions")
"""Requests whose final answer was a 2xx."""
TM_3XX_TRANSACTIONS: Final = counter("tm:3xx_transactions")
"""Requests whose final answer was a 3xx."""
TM_4XX_TRANSACTIONS: Final = counter("tm:4xx_transactions")
"""Requests whose final answer was a 4xx."""
TM_5XX_TRANSACTIONS: Final = counter("tm:5xx_transactions")
"""Requests whose final answer was a 5xx."""
TM_6XX_TRANSACTIONS: Final = counter("tm:6xx_transactions")
"""Requests whose final answer was a 6xx."""
TM_INUSE_TRANSACTIONS: Final = counter("tm:inuse_transactions")
"""Open transactions. The bound is `[limits] transactions` times workers."""
TM_RETRANSMISSION_REQ_T1_1: Final = counter("tm:retransmission_req_T1_1")
"""Requests repeated after 0.5 seconds. Rising: loss, or phones that are gone."""
TM_RETRANSMISSION_REQ_T1_2: Final = counter("tm:retransmission_req_T1_2")
"""Requests repeated after one second more."""
TM_RETRANSMISSION_REQ_T1_3: Final = counter("tm:retransmission_req_T1_3")
"""Requests repeated after two seconds more."""
TM_RETRANSMISSION_REQ_T2: Final = counter("tm:retransmission_req_T2")
"""Requests repeated after that."""
TM_RETRANSMISSION_RPL_T2: Final = counter("tm:retransmission_rpl_T2")
"""Failures repeated for want of an ACK."""
TM_TIMEOUT_FINALRESPONSE: Final = counter("tm:timeout_finalresponse")
"""Branches without an answer for 32 seconds."""
TM_TIMEOUT_FINALRESPONSE_INV: Final = counter("tm:timeout_finalresponse_inv")
"""Branches that rang until timer C."""

# registrar, usrloc
REGISTRAR_ACCEPTED_REGS: Final = counter("registrar:accepted_regs")
"""REGISTERs that were accepted."""
REGISTRAR_REJECTED_REGS: Final = counter("registrar:rejected_regs")
"""REGISTERs that were refused."""
USRLOC_LOCATION_EXPIRES: Final = counter("usrloc:location-expires")
"""Contacts whose time ran out."""

# sipherd: receiving
RECEIVED_DATAGRAMS: Final = counter("sipherd:received_datagrams")
"""Datagrams that came."""
SENT_DATAGRAMS: Final = counter("sipherd:sent_datagrams")
"""Datagrams that were sent."""
NEIGHBOUR_DATAGRAMS: Final = counter("sipherd:neighbour_datagrams")
"""Datagrams that a worker read from the socket of another, which had not woken yet."""
SEND_ERRORS: Final = counter("sipherd:send_errors")
"""Datagrams that the kernel refused to send."""
RECEIVE_DROPS: Final = counter("sipherd:receive_drops")
"""Dropped by the kernel at a full queue. Above 0: more workers, or a larger `receive_buffer`."""
STALE_DATAGRAMS: Final = counter("sipherd:stale_datagrams")
"""Dropped because the worker had stood still for two seconds or more."""
KEEPALIVES: Final = counter("sipherd:keepalives")
"""Keep-alives that are no SIP, such as line ends."""
STUN: Final = counter("sipherd:stun")
"""Questions by STUN."""
DROPPED_MALFORMED: Final = counter("sipherd:dropped_malformed")
"""Malformed and not answerable."""
HANDED_OFF: Final = counter("sipherd:handed_off")
"""Datagrams passed to the worker that owns the call: (N-1)/N of them with N workers."""
HANDED_IN: Final = counter("sipherd:handed_in")
"""Datagrams that came from other workers."""
INBOX_FULL: Final = counter("sipherd:inbox_full")
"""Lost at the full ring of another process. `[workers] inbox_bytes` gives workers more room."""
INBOX_WAKEUPS: Final = counter("sipherd:inbox_wakeups")
"""Times a worker was woken for what other processes had put into its inbox."""
INTERNAL_MESSAGES: Final = counter("sipherd:internal_messages")
"""Messages of other processes that workers have read."""

# sipherd: routing
STATELESS_REQUESTS: Final = counter("sipherd:stateless_requests")
"""Requests sent on without a transaction, such as ACKs to 2xx."""
STATELESS_RESPONSES: Final = counter("sipherd:stateless_responses")
"""Responses sent on without a transaction. Rising without a restart: a worker has died."""
RETRANSMISSIONS_ABSORBED: Final = counter("sipherd:retransmissions_absorbed")
"""Requests that came again. Rising: loss, or the server is too slow."""
TRANSACTIONS_REFUSED: Final = counter("sipherd:transactions_refused")
"""503 because a worker had as many transactions as it may."""
LOOPS_DETECTED: Final = counter("sipherd:loops_detected")
"""482 sent. Rising: two systems forward to each other."""
TOO_MANY_HOPS: Final = counter("sipherd:too_many_hops")
"""483 sent. Rising: two systems forward to each other."""
TIMER_C_FIRED: Final = counter("sipherd:timer_c_fired")
"""Calls that rang until timer C."""
POLICY_ERRORS: Final = counter("sipherd:policy_errors")
"""Requests at which the policy failed: the log says where."""
LOOKUPS: Final = counter("sipherd:lookups")
"""The policy's questions to web servers."""
LOOKUP_FAILURES: Final = counter("sipherd:lookup_failures")
"""The policy's questions to web servers that failed."""
SQL_QUERIES: Final = counter("sipherd:sql_queries")
"""The policy's questions to databases."""
SQL_QUERY_FAILURES: Final = counter("sipherd:sql_query_failures")
"""The policy's questions to databases that failed."""
PENDINGS_REFUSED: Final = counter("sipherd:pendings_refused")
"""The policy's questions refused because too many were open."""
PENDINGS_LATE: Final = counter("sipherd:pendings_late")
"""The policy's questions that were not answered in time."""
DNS_QUERIES: Final = counter("sipherd:dns_queries")
"""Questions to name servers."""
DNS_FAILURES: Final = counter("sipherd:dns_failures")
"""Questions to name servers that failed."""

# sipherd: authentication
AUTH_ACCEPTED: Final = counter("sipherd:auth_accepted")
"""Requests with the right password."""
AUTH_CHALLENGES: Final = counter("sipherd:auth_challenges")
"""401 and 407 sent. Rising alone: an attacker guesses."""
AUTH_WRONG: Final = counter("sipherd:auth_wrong")
"""Wrong passwords, and users that do not exist."""
AUTH_NOT_OWNER: Final = counter("sipherd:auth_not_owner")
"""Right password, but for another user's address."""
AUTH_OTHER_URI: Final = counter("sipherd:auth_other_uri")
"""Signed for another Request-URI. Rising: a proxy in front rewrites it, see `check_uri`."""
AUTH_STALE: Final = counter("sipherd:auth_stale")
"""Nonces that were too old: the phone tries again by itself."""
AUTH_REPLAYS: Final = counter("sipherd:auth_replays")
"""Nonces used again. Rising: an attacker listens."""
AUTH_UNAVAILABLE: Final = counter("sipherd:auth_unavailable")
"""503 because nothing was cached and the database away."""
AUTH_NO_HASH: Final = counter("sipherd:auth_no_hash")
"""The user's row lacks the column of the algorithm: see `[auth] algorithms`."""
AUTH_FETCHES: Final = counter("sipherd:auth_fetches")
"""Questions to the database about users."""
AUTH_FETCH_FAILURES: Final = counter("sipherd:auth_fetch_failures")
"""Questions about users that failed."""
AUTH_WAITS: Final = counter("sipherd:auth_waits")
"""Requests that waited for such a question. Nearly all do: `cache_ttl` is too short."""
NONCES_EVICTED: Final = counter("sipherd:nonces_evicted")
"""Nonces that lost their place too early. Rising: raise `[auth] nonces`."""

# sipherd: tables
TABLE_FULL: Final = counter("sipherd:table_full")
"""No room for a new phone: raise `[location] capacity`."""
LOCK_TIMEOUTS: Final = counter("sipherd:lock_timeouts")
"""Changes given up because another process held the lock for too long."""
CORRUPT_RECORDS: Final = counter("sipherd:corrupt_records")
"""Faults of the program. Above 0: report them, with the log."""
COMMIT_CONFLICTS: Final = counter("sipherd:commit_conflicts")
"""Changes begun anew because another process was quicker."""
REPAIRS: Final = counter("sipherd:repairs")
"""Locks taken back from the dead."""
SLOTS_SCAVENGED: Final = counter("sipherd:slots_scavenged")
"""Slots taken back from the dead, and on a busy table from the living."""

# storage
STORAGE_ROWS_WRITTEN: Final = counter("storage:rows_written")
"""Rows written to databases."""
STORAGE_ROWS_DELETED: Final = counter("storage:rows_deleted")
"""Rows deleted from databases."""
STORAGE_TRANSACTIONS: Final = counter("storage:transactions")
"""Transactions with databases."""
STORAGE_FAILURES: Final = counter("storage:failures")
"""Transactions with databases that failed."""
STORAGE_ROWS_REFUSED: Final = counter("storage:rows_refused")
"""Rows that a healthy database refused: `sipherd db check`."""
STORAGE_COMPARISONS: Final = counter("storage:comparisons")
"""Times a whole table was compared with a database."""
STORAGE_QUESTIONS: Final = counter("storage:questions")
"""Questions of workers to the databases."""
STORAGE_PARKED: Final = counter("storage:parked")
"""Answers that waited for the database."""
STORAGE_PARKED_LATE: Final = counter("storage:parked_late")
"""503 because the database was late."""
STORAGE_PARKED_REFUSED: Final = counter("storage:parked_refused")
"""503 because too many answers waited for the database."""

# sipherd: processes
RESTARTS: Final = counter("sipherd:restarts")
"""Processes that were replaced."""
RELOADS: Final = counter("sipherd:reloads")
"""Reloads."""
RELOADS_REFUSED: Final = counter("sipherd:reloads_refused")
"""Reloads that were refused."""
REFUSED_STOPPING: Final = counter("sipherd:refused_stopping")
"""503 because the server, or a listener, was about to stop."""
SLOW_TURNS: Final = counter("sipherd:slow_turns")
"""Times a worker spent `slow_seconds` on one thing: the policy computes or waits."""
HANGS: Final = counter("sipherd:hangs")
"""Processes that gave no sign of life and were ended."""
LOG_LINES_DROPPED: Final = counter("sipherd:log_lines_dropped")
"""Log lines that came faster than they could be written."""
TURNS: Final = counter("sipherd:turns")
"""Rounds of the workers' loops; datagrams per round say how busy they are."""
INTERNAL_ERRORS: Final = counter("sipherd:internal_errors")
"""Faults of the program. Above 0: report them, with the log."""

# sipherd: limits
PIPE_REFUSALS: Final = counter("sipherd:pipe_refusals")
"""Requests that a rate limit kept back."""
PIPES_FULL: Final = counter("sipherd:pipes_full")
"""Refused for want of a free pipe: raise `[ratelimit] capacity`."""
FLOOD_STOPPED: Final = counter("sipherd:flood_stopped")
"""Datagrams of banned sources."""
FLOOD_BANS: Final = counter("sipherd:flood_bans")
"""Bans."""
FLOOD_DISPLACED: Final = counter("sipherd:flood_displaced")
"""Sources forgotten while they counted. Rising fast: forged addresses, or raise `[flood]
capacity`."""

# sipherd: overload (shed requests by type)
SHED_OPTIONS: Final = counter("sipherd:shed_options")
"""OPTIONS refused or dropped because of overload."""
SHED_REGISTERS: Final = counter("sipherd:shed_registers")
"""REGISTERs of unknown phones refused or dropped because of overload."""
SHED_INVITES: Final = counter("sipherd:shed_invites")
"""New calls refused or dropped because of overload."""
SHED_OTHERS: Final = counter("sipherd:shed_others")
"""Other new requests refused or dropped because of overload."""
SHED_REFRESHES: Final = counter("sipherd:shed_refreshes")
"""REGISTERs of known phones refused or dropped because of overload."""
SHED_LATE: Final = counter("sipherd:shed_late")
"""New requests dropped after `stale_ms`."""
SHED_UNREAD: Final = counter("sipherd:shed_unread")
"""REGISTERs that the kernel dropped because of overload."""
SHED_ANSWERED: Final = counter("sipherd:shed_answered")
"""New requests answered with 503 because of overload."""
OVERLOADS: Final = counter("sipherd:overloads")
"""Times a worker began to refuse new work."""

# dialog
PROCESSED_DIALOGS: Final = counter("dialog:processed_dialogs")
"""Tracked calls."""
EXPIRED_DIALOGS: Final = counter("dialog:expired_dialogs")
"""Tracked calls whose lifetime was over."""
FAILED_DIALOGS: Final = counter("dialog:failed_dialogs")
"""Tracked calls that failed."""

# sipherd: dialogs
DIALOGS_UNTRACKED: Final = counter("sipherd:dialogs_untracked")
"""Calls untracked for want of room: raise `[dialog] capacity`."""
DIALOG_COMMITS_REFUSED: Final = counter("sipherd:dialog_commits_refused")
"""Changes of calls lost for want of room: raise `[dialog] capacity`."""
PROFILES_FULL: Final = counter("sipherd:profiles_full")
"""Faults of the program. Above 0: report them, with the log."""
PROFILE_REFUSALS: Final = counter("sipherd:profile_refusals")
"""Calls that a limit of a profile kept out."""
PROFILE_MEMBERS_SWEPT: Final = counter("sipherd:profile_members_swept")
"""Calls taken out of profiles after the death of their worker."""
DIALOG_BYES: Final = counter("sipherd:dialog_byes")
"""BYEs sent to end calls. Rising: phones vanish."""
DIALOG_PINGS: Final = counter("sipherd:dialog_pings")
"""Pings sent within calls."""
DIALOGS_FORGOTTEN: Final = counter("sipherd:dialogs_forgotten")
"""Ended calls forgotten before every node knew. Rising: raise `[dialog] capacity`, or bring the
other node back."""
CDR_WRITTEN: Final = counter("sipherd:cdr_written")
"""Call detail records."""
CDR_FAILURES: Final = counter("sipherd:cdr_failures")
"""Failures to write call detail records. Above 0: is the disk full?"""

# sipherd: cluster
CLUSTER_FRAMES_SENT: Final = counter("sipherd:cluster_frames_sent")
"""Frames sent to other nodes."""
CLUSTER_BYTES_SENT: Final = counter("sipherd:cluster_bytes_sent")
"""Bytes sent to other nodes."""
CLUSTER_FRAMES_RECEIVED: Final = counter("sipherd:cluster_frames_received")
"""Frames received from other nodes."""
CLUSTER_BYTES_RECEIVED: Final = counter("sipherd:cluster_bytes_received")
"""Bytes received from other nodes."""
CLUSTER_FRAMES_DROPPED: Final = counter("sipherd:cluster_frames_dropped")
"""Frames for a node that takes no more, or has gone."""
CLUSTER_BEATS_DROPPED: Final = counter("sipherd:cluster_beats_dropped")
"""Heartbeats without a connection."""
CLUSTER_FRAMES_RELAYED: Final = counter("sipherd:cluster_frames_relayed")
"""Frames passed on between two nodes that do not reach each other."""
CLUSTER_RECORDS_SENT: Final = counter("sipherd:cluster_records_sent")
"""Records sent to other nodes."""
CLUSTER_RECORDS_APPLIED: Final = counter("sipherd:cluster_records_applied")
"""Records taken from other nodes."""
CLUSTER_RECORDS_REFUSED: Final = counter("sipherd:cluster_records_refused")
"""Records not taken: the table was full, or its lock was held."""
CLUSTER_RECORDS_REPAIRED: Final = counter("sipherd:cluster_records_repaired")
"""Records that a comparison brought. Rises only after a failure."""
CLUSTER_RESENDS: Final = counter("sipherd:cluster_resends")
"""Batches sent again. Rising: the link loses."""
CLUSTER_GAPS: Final = counter("sipherd:cluster_gaps")
"""Batches missed. Rising: the link loses."""
CLUSTER_OVERRUNS: Final = counter("sipherd:cluster_overruns")
"""Changes came too fast to be read; everything was compared."""
CLUSTER_SNAPSHOTS: Final = counter("sipherd:cluster_snapshots")
"""Snapshots of whole tables between nodes."""
CLUSTER_SNAPSHOTS_FAILED: Final = counter("sipherd:cluster_snapshots_failed")
"""Snapshots that failed."""
CLUSTER_CLOCK_LEADS: Final = counter("sipherd:cluster_clock_leads")
"""Batches not taken because their clock is too far ahead: check NTP."""
REMOVALS_FORGOTTEN: Final = counter("sipherd:removals_forgotten")
"""Removed registrations forgotten before every node knew. Rising: raise `[location] capacity`, or
bring the other node back."""
CLUSTER_HELLOS_REFUSED: Final = counter("sipherd:cluster_hellos_refused")
"""Questions of a node with other tables or another `[node] secret`: see `trouble` in
`cluster_status`."""
CLUSTER_BAD_FRAMES: Final = counter("sipherd:cluster_bad_frames")
"""Bytes that are no frame."""
CLUSTER_STALE_FRAMES: Final = counter("sipherd:cluster_stale_frames")
"""Frames of an earlier start of a node."""
CLUSTER_UNKNOWN_FRAMES: Final = counter("sipherd:cluster_unknown_frames")
"""Frames of an unknown kind."""
CLUSTER_COUNTS_REFUSED: Final = counter("sipherd:cluster_counts_refused")
"""Other nodes' counts without room here: raise `[dialog] capacity`; 65,536 of each is the most."""
CLUSTER_IMPOSTORS: Final = counter("sipherd:cluster_impostors")
"""Frames in another node's name: check the keys."""
CLUSTER_CONNECTIONS_REFUSED: Final = counter("sipherd:cluster_connections_refused")
"""Connections without an allowed key or, without keys, from an unknown address."""

UPGRADES: Final = counter("sipherd:upgrades")
"""Upgrades in place."""
UPGRADES_REFUSED: Final = counter("sipherd:upgrades_refused")
"""Upgrades that were refused."""
UPGRADES_FAILED: Final = counter("sipherd:upgrades_failed")
"""Upgrades that failed."""

# sipherd: streams
STREAMS_OPEN: Final = counter("sipherd:streams_open")
"""Open connections by TCP, TLS and WebSocket."""
STREAMS_OPENED: Final = counter("sipherd:streams_opened")
"""Connections opened since the start."""
STREAMS_CLOSED: Final = counter("sipherd:streams_closed")
"""Connections closed since the start."""
STREAMS_REFUSED: Final = counter("sipherd:streams_refused")
"""Connections refused at a bound of `[streams]`."""
STREAMS_GREETINGS_FAILED: Final = counter("sipherd:streams_greetings_failed")
"""Failed handshakes of TLS or WebSocket. Rising: old phones, or a wrong certificate."""
STREAMS_STUCK: Final = counter("sipherd:streams_stuck")
"""Connections closed because the other side did not read."""
STREAMS_UNREADABLE: Final = counter("sipherd:streams_unreadable")
"""Connections closed because the other side did not send SIP."""
STREAMS_PINGS: Final = counter("sipherd:streams_pings")
"""Pings sent over connections."""
STREAMS_REPEATED: Final = counter("sipherd:streams_repeated")
"""Requests given to a worker again after 500 ms without an answer."""
STREAMS_UNDELIVERED: Final = counter("sipherd:streams_undelivered")
"""Messages whose connection was gone."""

NAT_PINGS: Final = counter("sipherd:nat_pings")
"""Pings sent to phones behind a NAT."""
CERTIFICATE_DAYS_LEFT: Final = counter("sipherd:certificate_days_left")
"""Days until the first certificate of `[tls]` ends."""

# set by the timekeeper each second
LOAD: Final = counter("load:load")
"""Per cent of its time that a UDP worker is busy, on the average: now."""
LOAD1M: Final = counter("load:load1m")
"""Per cent of its time that a UDP worker is busy, on the average: over one minute."""
LOAD10M: Final = counter("load:load10m")
"""Per cent of its time that a UDP worker is busy, on the average: over ten minutes."""
LOAD_ALL: Final = counter("load:load-all")
"""Per cent of its time that a process is busy, on the average: now."""
LOAD1M_ALL: Final = counter("load:load1m-all")
"""Per cent of its time that a process is busy, on the average: over one minute."""
LOAD10M_ALL: Final = counter("load:load10m-all")
"""Per cent of its time that a process is busy, on the average: over ten minutes."""
SHMEM_MAX_USED_SIZE: Final = counter("shmem:max_used_size")
"""Most bytes of the table of phones that were in use."""

NOTIFIES: Final = counter("sipherd:notifies")
"""States of busy lamps that were sent."""
SUBSCRIPTIONS_REFUSED: Final = counter("sipherd:subscriptions_refused")
"""Busy lamps for which there was no room; the log line `busy lamp refused` says why."""

MEDIA_FAILURES: Final = counter("sipherd:media_failures")
"""Descriptions that no media engine has taken: calls refused, or without sound."""
MEDIA_ERRORS: Final = counter("sipherd:media_errors")
"""Refusals of media engines; the log has their reasons."""
MEDIA_SILENCES: Final = counter("sipherd:media_silences")
"""Questions that a media engine has not answered."""
MEDIA_QUESTIONS_REFUSED: Final = counter("sipherd:media_questions_refused")
"""Questions to media engines beyond what one worker keeps open."""
MEDIA_ONE_WAY: Final = counter("sipherd:media_one_way")
"""Answered calls in which a side has sent no media: somebody has heard nothing."""

PUSHES_SENT: Final = counter("sipherd:pushes_sent")
"""Pushes that a service has taken."""
PUSHES_REFUSED: Final = counter("sipherd:pushes_refused")
"""Pushes that `[push] url` refused or did not answer, and calls without room for them."""
PHONES_WOKEN: Final = counter("sipherd:phones_woken")
"""Phones that came because of a push."""
PHONES_TOO_LATE: Final = counter("sipherd:phones_too_late")
"""Phones that did not come within `[push] seconds`."""

DNS_SLOW_QUERIES: Final = counter("dns:dns_slow_queries")
"""Questions to name servers that took more than 100 ms."""
SQL_SLOW_QUERIES: Final = counter("sql:sql_slow_queries")
"""Questions to SQL databases that took more than 100 ms."""
CDB_SLOW_QUERIES: Final = counter("cdb:cdb_slow_queries")
"""Questions to Redis that took more than 100 ms."""
SQL_TOTAL_QUERIES: Final = counter("sql:sql_total_queries")
"""Questions to SQL databases."""
CDB_TOTAL_QUERIES: Final = counter("cdb:cdb_total_queries")
"""Questions to Redis."""

# sipherd: rejected out-of-dialog requests, by source of the rejection
REFUSALS_PHONE: Final = counter("sipherd:refusals_phone")
"""Requests outside a call that were refused by a phone."""
REFUSALS_GATEWAY: Final = counter("sipherd:refusals_gateway")
"""Requests outside a call that were refused by a gateway."""
REFUSALS_SERVER: Final = counter("sipherd:refusals_server")
"""Requests outside a call that were refused by another address."""
REFUSALS_NO_ANSWER: Final = counter("sipherd:refusals_no_answer")
"""Requests outside a call that nobody answered."""
REFUSALS_NO_PHONE: Final = counter("sipherd:refusals_no_phone")
"""Requests outside a call that were refused by us: no phone was registered."""
REFUSALS_NO_GATEWAY: Final = counter("sipherd:refusals_no_gateway")
"""Requests outside a call that were refused by us: no gateway was free."""
REFUSALS_LIMIT: Final = counter("sipherd:refusals_limit")
"""Requests outside a call that were refused by a limit of a profile."""
REFUSALS_PIPE: Final = counter("sipherd:refusals_pipe")
"""Requests outside a call that were refused by a rate limit."""
REFUSALS_PASSWORD: Final = counter("sipherd:refusals_password")
"""Requests outside a call that were refused by us for a wrong password."""
REFUSALS_OTHER_USER: Final = counter("sipherd:refusals_other_user")
"""Requests outside a call that were refused by us for somebody else's address."""
REFUSALS_DATABASE: Final = counter("sipherd:refusals_database")
"""Requests outside a call that were refused by us: the database could not be asked."""
REFUSALS_OVERLOAD: Final = counter("sipherd:refusals_overload")
"""Requests outside a call that were refused by us for want of room."""
REFUSALS_REQUEST: Final = counter("sipherd:refusals_request")
"""Requests outside a call that were refused by us: they break a rule of SIP."""
REFUSALS_FAULT: Final = counter("sipherd:refusals_fault")
"""Requests outside a call that were refused by us for an error in the policy."""
REFUSALS_POLICY: Final = counter("sipherd:refusals_policy")
"""Requests outside a call that were refused by the policy for reasons of its own."""

TRACED: Final = counter("sipherd:traced")
"""Messages copied for traces."""
TRACE_DROPS: Final = counter("sipherd:trace_drops")
"""Copies for traces that were lost: a collector is away or too slow."""

EVENTS_LOST: Final = counter("sipherd:events_lost")
"""Events that the history lacks, here or at other nodes: too many waited to be written or sent."""
WEBHOOK_EVENTS: Final = counter("sipherd:webhook_events")
"""Events that `[webhook] url` has accepted."""
WEBHOOK_FAILURES: Final = counter("sipherd:webhook_failures")
"""Requests that it refused or did not answer; they are repeated."""
WEBHOOK_WAITING: Final = counter("sipherd:webhook_waiting")
"""Events that it has not accepted yet."""
WEBHOOK_DROPPED: Final = counter("sipherd:webhook_dropped")
"""Events that it will not get: there was no room for them, or it refused nothing else."""

TABLES_FULL: Final = counter("sipherd:tables_full")
"""Records that had to go because a table of the policy was full."""
TIMED_RUNS: Final = counter("sipherd:timed_runs")
"""Runs of the policy's work by the clock."""
OWN_REQUESTS: Final = counter("sipherd:own_requests")
"""Requests that the policy has sent, one for each phone."""

TRANSFERS: Final = counter("sipherd:transfers")
"""Transfers that the server has begun to carry out, because of a REFER or a command."""
TRANSFERS_JOINED: Final = counter("sipherd:transfers_joined")
"""Transfers after which two sides talk that did not before."""
TRANSFERS_FAILED: Final = counter("sipherd:transfers_failed")
"""Transfers of which nothing has come: all talk on as before."""

REFUSALS_MEDIA: Final = counter("sipherd:refusals_media")
"""Requests outside a call that were refused by us, for no media engine took the call."""

REFUSALS_FORBIDDEN_TARGET: Final = counter("sipherd:refusals_forbidden_target")
"""Initial requests that failed because their target led to a protected address."""
FORBIDDEN_TARGETS: Final = counter("sipherd:forbidden_targets")
"""Requests not sent because a Contact, Path, Route or Refer-To led to a protected address."""
FORBIDDEN_REFERS: Final = counter("sipherd:forbidden_refers")
"""REFER requests rejected because the sender may not transfer the recipient."""

NAMES: Final = tuple(_names)
COUNT: Final = len(NAMES)
BY_NAME: Final = {name: column_of(place) for place, name in enumerate(NAMES)}
# Gauges are reset to 0 in the row of a process that has exited.
GAUGES: Final = frozenset(
    {
        *(TM_INUSE_TRANSACTIONS, STREAMS_OPEN, CERTIFICATE_DAYS_LEFT, SHMEM_MAX_USED_SIZE),
        *(LOAD, LOAD1M, LOAD10M, LOAD_ALL, LOAD1M_ALL, LOAD10M_ALL),
        WEBHOOK_WAITING,
    }
)
SL_CLASS_REPLIES: Final = SL_1XX_REPLIES - 1  # + first digit of the status
TM_CLASS_TRANSACTIONS: Final = TM_2XX_TRANSACTIONS - 2  # + first digit of the status (2..6)
