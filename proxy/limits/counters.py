"""Definitions of the statistics counters: shared memory column, name, and gauge flag.

The names are those of OpenSIPS (`group:name`, as `get_statistics` prints them), so OpenSIPS
monitoring works with sipherd. The group `sipherd` holds counters that OpenSIPS lacks.

An in-place upgrade keeps the process table while the old processes still write to it, so a released
column must never move: **add new counters at the end.** Derived values (table usage, uptime) are
not counters; the control process computes them on demand.

The string below a counter is its help text in `sipherd ctl help statistics` and the metrics.
"""

from typing import Final

# first column reserved for the message counts and latency histograms
FIRST_MEASURE_COLUMN: Final = 256
MEASURE_COLUMN_COUNT: Final = 1_320  # number of reserved columns
_counter_names: list[str] = []


def column_of(index: int) -> int:
    """Return the shared memory column of the counter at this index of `COUNTER_NAMES`."""
    return index if index < FIRST_MEASURE_COLUMN else index + MEASURE_COLUMN_COUNT


def counter(name: str) -> int:
    """Declare a statistics counter, and return its column in the shared memory table."""
    _counter_names.append(name)
    return column_of(len(_counter_names) - 1)


# core
RCV_REQUESTS: Final = counter("core:rcv_requests")
"""Requests received."""
RCV_REPLIES: Final = counter("core:rcv_replies")
"""Responses received."""
FWD_REQUESTS: Final = counter("core:fwd_requests")
"""Requests forwarded."""
FWD_REPLIES: Final = counter("core:fwd_replies")
"""Responses forwarded."""
DROP_REQUESTS: Final = counter("core:drop_requests")
"""Requests deliberately dropped without a response."""
DROP_REPLIES: Final = counter("core:drop_replies")
"""Responses deliberately dropped."""
ERR_REQUESTS: Final = counter("core:err_requests")
"""Malformed requests. A fast increase indicates scanners or a broken user agent."""
ERR_REPLIES: Final = counter("core:err_replies")
"""Malformed responses."""
BAD_URIS_RCVD: Final = counter("core:bad_URIs_rcvd")
"""Messages with a malformed URI."""
BAD_MSG_HDR: Final = counter("core:bad_msg_hdr")
"""Messages with a malformed header."""

# sl: stateless responses
SL_1XX_REPLIES: Final = counter("sl:1xx_replies")
"""1xx responses sent statelessly."""
SL_2XX_REPLIES: Final = counter("sl:2xx_replies")
"""2xx responses sent statelessly."""
SL_3XX_REPLIES: Final = counter("sl:3xx_replies")
"""3xx responses sent statelessly."""
SL_4XX_REPLIES: Final = counter("sl:4xx_replies")
"""4xx responses sent statelessly."""
SL_5XX_REPLIES: Final = counter("sl:5xx_replies")
"""5xx responses sent statelessly."""
SL_6XX_REPLIES: Final = counter("sl:6xx_replies")
"""6xx responses sent statelessly."""
SL_SENT_REPLIES: Final = counter("sl:sent_replies")
"""All responses sent statelessly."""
SL_SENT_ERR_REPLIES: Final = counter("sl:sent_err_replies")
"""Error responses sent for malformed requests."""
SL_RECEIVED_ACKS: Final = counter("sl:received_ACKs")
"""ACKs received for stateless responses."""

# tm
TM_RECEIVED_REPLIES: Final = counter("tm:received_replies")
"""Responses received that matched a transaction."""
TM_RELAYED_REPLIES: Final = counter("tm:relayed_replies")
"""Responses relayed upstream."""
TM_LOCAL_REPLIES: Final = counter("tm:local_replies")
"""Responses generated locally in a transaction."""
TM_UAS_TRANSACTIONS: Final = counter("tm:UAS_transactions")
"""Server transactions created."""
TM_UAC_TRANSACTIONS: Final = counter("tm:UAC_transactions")
"""Client transactions created, one per branch."""
TM_2XX_TRANSACTIONS: Final = counter("tm:2xx_transactions")
"""Transactions completed with a 2xx response."""
TM_3XX_TRANSACTIONS: Final = counter("tm:3xx_transactions")
"""Transactions completed with a 3xx response."""
TM_4XX_TRANSACTIONS: Final = counter("tm:4xx_transactions")
"""Transactions completed with a 4xx response."""
TM_5XX_TRANSACTIONS: Final = counter("tm:5xx_transactions")
"""Transactions completed with a 5xx response."""
TM_6XX_TRANSACTIONS: Final = counter("tm:6xx_transactions")
"""Transactions completed with a 6xx response."""
TM_INUSE_TRANSACTIONS: Final = counter("tm:inuse_transactions")
"""Transactions in memory. The limit is `[limits] transactions` per worker."""
TM_RETRANSMISSION_REQ_T1_1: Final = counter("tm:retransmission_req_T1_1")
"""First request retransmissions (after 0.5 s). Indicates packet loss or unreachable phones."""
TM_RETRANSMISSION_REQ_T1_2: Final = counter("tm:retransmission_req_T1_2")
"""Second request retransmissions (1 s after the first)."""
TM_RETRANSMISSION_REQ_T1_3: Final = counter("tm:retransmission_req_T1_3")
"""Third request retransmissions (2 s after the second)."""
TM_RETRANSMISSION_REQ_T2: Final = counter("tm:retransmission_req_T2")
"""Fourth and later request retransmissions."""
TM_RETRANSMISSION_RPL_T2: Final = counter("tm:retransmission_rpl_T2")
"""Failure responses retransmitted because no ACK arrived."""
TM_TIMEOUT_FINALRESPONSE: Final = counter("tm:timeout_finalresponse")
"""Branches that timed out after 32 seconds without a response."""
TM_TIMEOUT_FINALRESPONSE_INV: Final = counter("tm:timeout_finalresponse_inv")
"""INVITE branches that rang until timer C fired."""

# registrar, usrloc
REGISTRAR_ACCEPTED_REGS: Final = counter("registrar:accepted_regs")
"""REGISTER requests accepted."""
REGISTRAR_REJECTED_REGS: Final = counter("registrar:rejected_regs")
"""REGISTER requests rejected."""
USRLOC_LOCATION_EXPIRES: Final = counter("usrloc:location-expires")
"""Contacts that expired."""

# sipherd: receiving
RECEIVED_DATAGRAMS: Final = counter("sipherd:received_datagrams")
"""Datagrams received."""
SENT_DATAGRAMS: Final = counter("sipherd:sent_datagrams")
"""Datagrams sent."""
NEIGHBOUR_DATAGRAMS: Final = counter("sipherd:neighbour_datagrams")
"""Datagrams that a worker read from the socket of another worker that had not woken up yet."""
SEND_ERRORS: Final = counter("sipherd:send_errors")
"""Datagrams that the kernel failed to send."""
RECEIVE_DROPS: Final = counter("sipherd:receive_drops")
"""Datagrams dropped by the kernel because a receive queue was full. If above 0, add workers or
raise `receive_buffer`.
"""
STALE_DATAGRAMS: Final = counter("sipherd:stale_datagrams")
"""Datagrams dropped because the worker had stalled for two seconds or more."""
KEEPALIVES: Final = counter("sipherd:keepalives")
"""Non-SIP keepalives received, such as CRLF."""
STUN: Final = counter("sipherd:stun")
"""STUN requests received."""
DROPPED_MALFORMED: Final = counter("sipherd:dropped_malformed")
"""Malformed messages dropped because no response was possible."""
HANDED_OFF: Final = counter("sipherd:handed_off")
"""Datagrams passed to the worker that owns their Call-ID: up to (N-1)/N with N workers."""
HANDED_IN: Final = counter("sipherd:handed_in")
"""Datagrams received from other workers."""
INBOX_FULL: Final = counter("sipherd:inbox_full")
"""Messages lost because another process's inbox was full. See `[workers] inbox_bytes`."""
INBOX_WAKEUPS: Final = counter("sipherd:inbox_wakeups")
"""Times a worker was woken up by a message in its inbox."""
INTERNAL_MESSAGES: Final = counter("sipherd:internal_messages")
"""Internal messages that workers received from other processes."""

# sipherd: routing
STATELESS_REQUESTS: Final = counter("sipherd:stateless_requests")
"""Requests forwarded statelessly, such as ACKs for 2xx."""
STATELESS_RESPONSES: Final = counter("sipherd:stateless_responses")
"""Responses forwarded statelessly. An increase without a restart indicates a worker crash."""
RETRANSMISSIONS_ABSORBED: Final = counter("sipherd:retransmissions_absorbed")
"""Retransmitted requests absorbed. Indicates packet loss or a slow server."""
TRANSACTIONS_REFUSED: Final = counter("sipherd:transactions_refused")
"""Requests rejected with 503 because a worker reached `[limits] transactions`."""
LOOPS_DETECTED: Final = counter("sipherd:loops_detected")
"""482 Loop Detected responses sent. Indicates a routing loop between two systems."""
TOO_MANY_HOPS: Final = counter("sipherd:too_many_hops")
"""483 Too Many Hops responses sent. Indicates a routing loop between two systems."""
TIMER_C_FIRED: Final = counter("sipherd:timer_c_fired")
"""Calls that rang until timer C fired."""
POLICY_ERRORS: Final = counter("sipherd:policy_errors")
"""Requests for which the policy failed; the log has the location."""
LOOKUPS: Final = counter("sipherd:lookups")
"""HTTP requests made by the policy."""
LOOKUP_FAILURES: Final = counter("sipherd:lookup_failures")
"""HTTP requests by the policy that failed."""
SQL_QUERIES: Final = counter("sipherd:sql_queries")
"""SQL queries made by the policy."""
SQL_QUERY_FAILURES: Final = counter("sipherd:sql_query_failures")
"""SQL queries by the policy that failed."""
PENDINGS_REFUSED: Final = counter("sipherd:pendings_refused")
"""Async lookups by the policy that were rejected because too many were pending."""
PENDINGS_LATE: Final = counter("sipherd:pendings_late")
"""Async lookups by the policy that timed out."""
DNS_QUERIES: Final = counter("sipherd:dns_queries")
"""DNS queries."""
DNS_FAILURES: Final = counter("sipherd:dns_failures")
"""DNS queries that failed."""

# sipherd: authentication
AUTH_ACCEPTED: Final = counter("sipherd:auth_accepted")
"""Requests authenticated successfully."""
AUTH_CHALLENGES: Final = counter("sipherd:auth_challenges")
"""401 and 407 challenges sent. An increase without `auth_accepted` suggests password guessing."""
AUTH_WRONG: Final = counter("sipherd:auth_wrong")
"""Authentication failures caused by a wrong password or an unknown user."""
AUTH_NOT_OWNER: Final = counter("sipherd:auth_not_owner")
"""Requests with valid credentials for an address that belongs to another user."""
AUTH_OTHER_URI: Final = counter("sipherd:auth_other_uri")
"""Credentials whose digest URI differs from the Request-URI. If an upstream proxy rewrites it, see
`[auth] check_uri`.
"""
AUTH_STALE: Final = counter("sipherd:auth_stale")
"""Credentials with an expired nonce; the phone retries automatically."""
AUTH_REPLAYS: Final = counter("sipherd:auth_replays")
"""Credentials with a reused nonce. An increase suggests a replay attack."""
AUTH_UNAVAILABLE: Final = counter("sipherd:auth_unavailable")
"""Requests rejected with 503 because the user was not cached and the database was down."""
AUTH_NO_HASH: Final = counter("sipherd:auth_no_hash")
"""Credentials whose algorithm has no hash in the user's row. See `[auth] algorithms`."""
AUTH_FETCHES: Final = counter("sipherd:auth_fetches")
"""User lookups in the database."""
AUTH_FETCH_FAILURES: Final = counter("sipherd:auth_fetch_failures")
"""User lookups in the database that failed."""
AUTH_WAITS: Final = counter("sipherd:auth_waits")
"""Requests that waited for a user lookup. If nearly all do, `[auth] cache_ttl` is too short."""
NONCES_EVICTED: Final = counter("sipherd:nonces_evicted")
"""Nonces evicted before they expired. If this increases, raise `[auth] nonces`."""

# sipherd: tables
TABLE_FULL: Final = counter("sipherd:table_full")
"""Registrations rejected because the location table was full. Raise `[location] capacity`."""
LOCK_TIMEOUTS: Final = counter("sipherd:lock_timeouts")
"""Table updates abandoned because another process held the lock for too long."""
CORRUPT_RECORDS: Final = counter("sipherd:corrupt_records")
"""Corrupt records found in shared tables. If above 0, report a bug and include the log."""
COMMIT_CONFLICTS: Final = counter("sipherd:commit_conflicts")
"""Table updates retried because another process changed the record first."""
REPAIRS: Final = counter("sipherd:repairs")
"""Table locks recovered from crashed processes."""
SLOTS_SCAVENGED: Final = counter("sipherd:slots_scavenged")
"""Table slots reclaimed after a crash, or because a busy table could not free them at once."""

# storage
STORAGE_ROWS_WRITTEN: Final = counter("storage:rows_written")
"""Rows written to databases."""
STORAGE_ROWS_DELETED: Final = counter("storage:rows_deleted")
"""Rows deleted from databases."""
STORAGE_TRANSACTIONS: Final = counter("storage:transactions")
"""Database transactions."""
STORAGE_FAILURES: Final = counter("storage:failures")
"""Database transactions that failed."""
STORAGE_ROWS_REFUSED: Final = counter("storage:rows_refused")
"""Rows rejected by a reachable database. Run `sipherd db check`."""
STORAGE_COMPARISONS: Final = counter("storage:comparisons")
"""Full comparisons of an in-memory table with a database."""
STORAGE_QUESTIONS: Final = counter("storage:questions")
"""Queries that workers sent to the storage process."""
STORAGE_PARKED: Final = counter("storage:parked")
"""Responses that had to wait for the database."""
STORAGE_PARKED_LATE: Final = counter("storage:parked_late")
"""Requests rejected with 503 because the database did not respond in time."""
STORAGE_PARKED_REFUSED: Final = counter("storage:parked_refused")
"""Requests rejected with 503 because too many responses were waiting for the database."""

# sipherd: processes
RESTARTS: Final = counter("sipherd:restarts")
"""Processes that were restarted."""
RELOADS: Final = counter("sipherd:reloads")
"""Configuration reloads."""
RELOADS_REFUSED: Final = counter("sipherd:reloads_refused")
"""Configuration reloads that were rejected."""
REFUSED_STOPPING: Final = counter("sipherd:refused_stopping")
"""Requests rejected with 503 because the server or a listener was shutting down."""
SLOW_TURNS: Final = counter("sipherd:slow_turns")
"""Times a worker was blocked for `[workers] slow_seconds`, usually by the policy."""
HANGS: Final = counter("sipherd:hangs")
"""Processes killed because they stopped sending heartbeats."""
LOG_LINES_DROPPED: Final = counter("sipherd:log_lines_dropped")
"""Log lines dropped because they could not be written fast enough."""
TURNS: Final = counter("sipherd:turns")
"""Iterations of the workers' event loops. Datagrams per iteration indicate the load."""
INTERNAL_ERRORS: Final = counter("sipherd:internal_errors")
"""Unexpected exceptions in sipherd. If above 0, report a bug and include the log."""

# sipherd: limits
PIPE_REFUSALS: Final = counter("sipherd:pipe_refusals")
"""Requests denied by a rate limit."""
PIPES_FULL: Final = counter("sipherd:pipes_full")
"""Requests denied because the pipe table was full. Raise `[ratelimit] capacity`."""
FLOOD_STOPPED: Final = counter("sipherd:flood_stopped")
"""Datagrams dropped because their source was banned."""
FLOOD_BANS: Final = counter("sipherd:flood_bans")
"""Bans of source addresses."""
FLOOD_DISPLACED: Final = counter("sipherd:flood_displaced")
"""Sources evicted from the flood table while still being counted. A fast increase indicates spoofed
addresses, or that `[flood] capacity` is too low.
"""

# sipherd: overload (shed requests by type)
SHED_OPTIONS: Final = counter("sipherd:shed_options")
"""OPTIONS requests rejected or dropped because of overload."""
SHED_REGISTERS: Final = counter("sipherd:shed_registers")
"""New registrations rejected or dropped because of overload."""
SHED_INVITES: Final = counter("sipherd:shed_invites")
"""New calls rejected or dropped because of overload."""
SHED_OTHERS: Final = counter("sipherd:shed_others")
"""Other new requests rejected or dropped because of overload."""
SHED_REFRESHES: Final = counter("sipherd:shed_refreshes")
"""Registration refreshes rejected or dropped because of overload."""
SHED_LATE: Final = counter("sipherd:shed_late")
"""New requests dropped because they were queued for longer than `[overload] stale_ms`."""
SHED_UNREAD: Final = counter("sipherd:shed_unread")
"""REGISTER requests dropped by the kernel socket filter because of overload."""
SHED_ANSWERED: Final = counter("sipherd:shed_answered")
"""New requests rejected with 503 because of overload."""
OVERLOADS: Final = counter("sipherd:overloads")
"""Times a worker became overloaded and started to reject new requests."""

# dialog
PROCESSED_DIALOGS: Final = counter("dialog:processed_dialogs")
"""Dialogs created."""
EXPIRED_DIALOGS: Final = counter("dialog:expired_dialogs")
"""Dialogs ended because they reached their maximum duration."""
FAILED_DIALOGS: Final = counter("dialog:failed_dialogs")
"""Dialogs that failed before being established."""

# sipherd: dialogs
DIALOGS_UNTRACKED: Final = counter("sipherd:dialogs_untracked")
"""Calls not tracked because the dialog table was full. Raise `[dialog] capacity`."""
DIALOG_COMMITS_REFUSED: Final = counter("sipherd:dialog_commits_refused")
"""Dialog updates lost because the dialog table was full. Raise `[dialog] capacity`."""
PROFILES_FULL: Final = counter("sipherd:profiles_full")
"""Times the profile table was full, which should never happen. If above 0, report a bug and include
the log.
"""
PROFILE_REFUSALS: Final = counter("sipherd:profile_refusals")
"""Calls rejected by a profile limit."""
PROFILE_MEMBERS_SWEPT: Final = counter("sipherd:profile_members_swept")
"""Stale profile entries removed after a worker crash."""
DIALOG_BYES: Final = counter("sipherd:dialog_byes")
"""BYE requests generated by the server. An increase suggests that phones disappear mid-call."""
DIALOG_PINGS: Final = counter("sipherd:dialog_pings")
"""In-dialog pings sent."""
DIALOGS_FORGOTTEN: Final = counter("sipherd:dialogs_forgotten")
"""Ended dialogs dropped before all nodes had received them. If this increases, raise `[dialog]
capacity` or bring the missing node back.
"""
CDR_WRITTEN: Final = counter("sipherd:cdr_written")
"""CDRs written."""
CDR_FAILURES: Final = counter("sipherd:cdr_failures")
"""Failed attempts to write CDRs. If above 0, check for a full disk."""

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
"""Frames dropped because the peer was down or its send queue was full."""
CLUSTER_BEATS_DROPPED: Final = counter("sipherd:cluster_beats_dropped")
"""Heartbeats dropped because there was no connection to the peer."""
CLUSTER_FRAMES_RELAYED: Final = counter("sipherd:cluster_frames_relayed")
"""Frames relayed between two nodes that have no direct link."""
CLUSTER_RECORDS_SENT: Final = counter("sipherd:cluster_records_sent")
"""Records sent to other nodes."""
CLUSTER_RECORDS_APPLIED: Final = counter("sipherd:cluster_records_applied")
"""Records from other nodes that were applied."""
CLUSTER_RECORDS_REFUSED: Final = counter("sipherd:cluster_records_refused")
"""Records from other nodes not applied because the table was full or locked."""
CLUSTER_RECORDS_REPAIRED: Final = counter("sipherd:cluster_records_repaired")
"""Records repaired by comparison with a peer. Increases only after a failure."""
CLUSTER_RESENDS: Final = counter("sipherd:cluster_resends")
"""Replication batches retransmitted. Indicates loss on the cluster link."""
CLUSTER_GAPS: Final = counter("sipherd:cluster_gaps")
"""Replication batches that were missed. Indicates loss on the cluster link."""
CLUSTER_OVERRUNS: Final = counter("sipherd:cluster_overruns")
"""Overruns of the change ring, each of which triggers a full comparison with the peers."""
CLUSTER_SNAPSHOTS: Final = counter("sipherd:cluster_snapshots")
"""Full table snapshots transferred between nodes."""
CLUSTER_SNAPSHOTS_FAILED: Final = counter("sipherd:cluster_snapshots_failed")
"""Snapshot transfers that failed."""
CLUSTER_CLOCK_LEADS: Final = counter("sipherd:cluster_clock_leads")
"""Replication batches not applied because the peer's clock is too far ahead. Check NTP."""
REMOVALS_FORGOTTEN: Final = counter("sipherd:removals_forgotten")
"""Tombstones of deleted registrations dropped before all nodes had received them. If this
increases, raise `[location] capacity` or bring the missing node back.
"""
CLUSTER_HELLOS_REFUSED: Final = counter("sipherd:cluster_hellos_refused")
"""Handshakes rejected because the peer has different `contents` or another `[node] secret`. See
`trouble` in `cluster_status`.
"""
CLUSTER_BAD_FRAMES: Final = counter("sipherd:cluster_bad_frames")
"""Malformed cluster frames."""
CLUSTER_STALE_FRAMES: Final = counter("sipherd:cluster_stale_frames")
"""Frames that a peer sent before its latest restart."""
CLUSTER_UNKNOWN_FRAMES: Final = counter("sipherd:cluster_unknown_frames")
"""Frames of an unknown type."""
CLUSTER_COUNTS_REFUSED: Final = counter("sipherd:cluster_counts_refused")
"""Counters from other nodes that did not fit. Raise `[dialog] capacity`; the maximum is 65,536 of
each kind.
"""
CLUSTER_IMPOSTORS: Final = counter("sipherd:cluster_impostors")
"""Frames sent under another node's ID. Check the keys."""
CLUSTER_CONNECTIONS_REFUSED: Final = counter("sipherd:cluster_connections_refused")
"""Cluster connections rejected for an unknown key or, without keys, an unknown address."""

UPGRADES: Final = counter("sipherd:upgrades")
"""In-place upgrades."""
UPGRADES_REFUSED: Final = counter("sipherd:upgrades_refused")
"""In-place upgrades that were rejected before anything changed."""
UPGRADES_FAILED: Final = counter("sipherd:upgrades_failed")
"""In-place upgrades that failed."""

# sipherd: streams
STREAMS_OPEN: Final = counter("sipherd:streams_open")
"""Open TCP, TLS and WebSocket connections."""
STREAMS_OPENED: Final = counter("sipherd:streams_opened")
"""TCP, TLS and WebSocket connections opened."""
STREAMS_CLOSED: Final = counter("sipherd:streams_closed")
"""TCP, TLS and WebSocket connections closed."""
STREAMS_REFUSED: Final = counter("sipherd:streams_refused")
"""Connections rejected by a limit in `[streams]`."""
STREAMS_GREETINGS_FAILED: Final = counter("sipherd:streams_greetings_failed")
"""Failed TLS or WebSocket handshakes. Indicates old phones or a wrong certificate."""
STREAMS_STUCK: Final = counter("sipherd:streams_stuck")
"""Connections closed because the peer stopped reading."""
STREAMS_UNREADABLE: Final = counter("sipherd:streams_unreadable")
"""Connections closed because the peer did not send valid SIP."""
STREAMS_PINGS: Final = counter("sipherd:streams_pings")
"""Pings sent over connections."""
STREAMS_REPEATED: Final = counter("sipherd:streams_repeated")
"""Requests from connections that were passed to a worker again after 500 ms without a response."""
STREAMS_UNDELIVERED: Final = counter("sipherd:streams_undelivered")
"""Messages not delivered because their connection had closed."""

NAT_PINGS: Final = counter("sipherd:nat_pings")
"""NAT keepalives (OPTIONS) sent."""
CERTIFICATE_DAYS_LEFT: Final = counter("sipherd:certificate_days_left")
"""Days until the first `[tls]` certificate expires."""

# set by the timekeeper each second
LOAD: Final = counter("load:load")
"""Current average load of the UDP workers, in percent."""
LOAD1M: Final = counter("load:load1m")
"""Average load of the UDP workers over one minute, in percent."""
LOAD10M: Final = counter("load:load10m")
"""Average load of the UDP workers over ten minutes, in percent."""
LOAD_ALL: Final = counter("load:load-all")
"""Current average load of all processes, in percent."""
LOAD1M_ALL: Final = counter("load:load1m-all")
"""Average load of all processes over one minute, in percent."""
LOAD10M_ALL: Final = counter("load:load10m-all")
"""Average load of all processes over ten minutes, in percent."""
SHMEM_MAX_USED_SIZE: Final = counter("shmem:max_used_size")
"""Peak number of bytes in use in the location table."""

NOTIFIES: Final = counter("sipherd:notifies")
"""BLF and presence NOTIFY requests sent."""
SUBSCRIPTIONS_REFUSED: Final = counter("sipherd:subscriptions_refused")
"""Subscriptions rejected by a capacity limit; the log event `subscription rejected` has the
reason.
"""

MEDIA_FAILURES: Final = counter("sipherd:media_failures")
"""SDP bodies that no media relay accepted; the call was rejected or has no audio."""
MEDIA_ERRORS: Final = counter("sipherd:media_errors")
"""Error responses from media relays; the log has the reasons."""
MEDIA_SILENCES: Final = counter("sipherd:media_silences")
"""Commands to media relays that timed out."""
MEDIA_QUESTIONS_REFUSED: Final = counter("sipherd:media_questions_refused")
"""Commands to media relays not sent because the worker had too many pending."""
MEDIA_ONE_WAY: Final = counter("sipherd:media_one_way")
"""Answered calls in which one party sent no media (one-way audio)."""

PUSHES_SENT: Final = counter("sipherd:pushes_sent")
"""Push notifications accepted by a push service."""
PUSHES_REFUSED: Final = counter("sipherd:pushes_refused")
"""Push notifications that were rejected, timed out or exceeded a `[push]` limit."""
PHONES_WOKEN: Final = counter("sipherd:phones_woken")
"""Apps that re-registered after a push notification."""
PHONES_TOO_LATE: Final = counter("sipherd:phones_too_late")
"""Apps that did not re-register within `[push] seconds`."""

DNS_SLOW_QUERIES: Final = counter("dns:dns_slow_queries")
"""DNS queries that took more than 100 ms."""
SQL_SLOW_QUERIES: Final = counter("sql:sql_slow_queries")
"""SQL queries that took more than 100 ms."""
CDB_SLOW_QUERIES: Final = counter("cdb:cdb_slow_queries")
"""Redis queries that took more than 100 ms."""
SQL_TOTAL_QUERIES: Final = counter("sql:sql_total_queries")
"""SQL queries."""
CDB_TOTAL_QUERIES: Final = counter("cdb:cdb_total_queries")
"""Redis queries."""

# sipherd: rejected out-of-dialog requests, by source of the rejection
REFUSALS_PHONE: Final = counter("sipherd:refusals_phone")
"""Out-of-dialog requests rejected by a registered phone."""
REFUSALS_GATEWAY: Final = counter("sipherd:refusals_gateway")
"""Out-of-dialog requests rejected by a gateway."""
REFUSALS_SERVER: Final = counter("sipherd:refusals_server")
"""Out-of-dialog requests rejected by a next hop that is neither a phone nor a gateway."""
REFUSALS_NO_ANSWER: Final = counter("sipherd:refusals_no_answer")
"""Out-of-dialog requests that timed out or had no reachable target."""
REFUSALS_NO_PHONE: Final = counter("sipherd:refusals_no_phone")
"""Out-of-dialog requests rejected because the callee was not registered."""
REFUSALS_NO_GATEWAY: Final = counter("sipherd:refusals_no_gateway")
"""Out-of-dialog requests rejected because no gateway was available."""
REFUSALS_LIMIT: Final = counter("sipherd:refusals_limit")
"""Out-of-dialog requests rejected by a profile limit."""
REFUSALS_PIPE: Final = counter("sipherd:refusals_pipe")
"""Out-of-dialog requests rejected by a rate limit."""
REFUSALS_PASSWORD: Final = counter("sipherd:refusals_password")
"""Out-of-dialog requests rejected because of a wrong password."""
REFUSALS_OTHER_USER: Final = counter("sipherd:refusals_other_user")
"""Out-of-dialog requests rejected because they used another user's address."""
REFUSALS_DATABASE: Final = counter("sipherd:refusals_database")
"""Out-of-dialog requests rejected because the database was unavailable."""
REFUSALS_OVERLOAD: Final = counter("sipherd:refusals_overload")
"""Out-of-dialog requests rejected because of too many transactions or dialogs."""
REFUSALS_REQUEST: Final = counter("sipherd:refusals_request")
"""Out-of-dialog requests rejected because they violate SIP, such as Max-Forwards 0."""
REFUSALS_FAULT: Final = counter("sipherd:refusals_fault")
"""Out-of-dialog requests rejected because of an error in the policy."""
REFUSALS_POLICY: Final = counter("sipherd:refusals_policy")
"""Out-of-dialog requests rejected by a decision of the policy."""

TRACED: Final = counter("sipherd:traced")
"""Messages copied for traces."""
TRACE_DROPS: Final = counter("sipherd:trace_drops")
"""Traced messages lost because a collector was unreachable or too slow."""

EVENTS_LOST: Final = counter("sipherd:events_lost")
"""History events lost, locally or on the way to other nodes, because a queue was full."""
WEBHOOK_EVENTS: Final = counter("sipherd:webhook_events")
"""Events accepted by `[webhook] url`."""
WEBHOOK_FAILURES: Final = counter("sipherd:webhook_failures")
"""Webhook requests that failed or timed out; they are retried."""
WEBHOOK_WAITING: Final = counter("sipherd:webhook_waiting")
"""Events queued for the webhook."""
WEBHOOK_DROPPED: Final = counter("sipherd:webhook_dropped")
"""Webhook events dropped because the queue was full or the receiver rejected them for good."""

TABLES_FULL: Final = counter("sipherd:tables_full")
"""Records evicted because one of the policy's shared tables was full."""
TIMED_RUNS: Final = counter("sipherd:timed_runs")
"""Runs of the policy's `@every` functions."""
OWN_REQUESTS: Final = counter("sipherd:own_requests")
"""Requests originated by the policy, one per contact."""

TRANSFERS: Final = counter("sipherd:transfers")
"""Transfers that the server started because of a REFER or a management command."""
TRANSFERS_JOINED: Final = counter("sipherd:transfers_joined")
"""Transfers that connected the transferee to the transfer target."""
TRANSFERS_FAILED: Final = counter("sipherd:transfers_failed")
"""Transfers that failed, leaving the original call unchanged."""

REFUSALS_MEDIA: Final = counter("sipherd:refusals_media")
"""Out-of-dialog requests rejected because no media relay accepted the call."""

REFUSALS_FORBIDDEN_TARGET: Final = counter("sipherd:refusals_forbidden_target")
"""Initial requests that failed because their target led to a protected address."""
FORBIDDEN_TARGETS: Final = counter("sipherd:forbidden_targets")
"""Requests not sent because a Contact, Path, Route or Refer-To led to a protected address."""
FORBIDDEN_REFERS: Final = counter("sipherd:forbidden_refers")
"""REFER requests rejected because the sender may not transfer the recipient."""

STIR_SIGNED: Final = counter("sipherd:stir_signed")
"""SHAKEN PASSporTs that this server has created."""
STIR_DIVERTED: Final = counter("sipherd:stir_diverted")
"""PASSporTs of type div that this server has created for forwarded calls."""
STIR_VERIFIED: Final = counter("sipherd:stir_verified")
"""Calls that passed STIR/SHAKEN verification."""
STIR_FAILED: Final = counter("sipherd:stir_failed")
"""Signed calls that failed STIR/SHAKEN verification."""
STIR_UNSIGNED: Final = counter("sipherd:stir_unsigned")
"""Calls that could not be verified because they had no SHAKEN PASSporT."""
STIR_CERTIFICATE_FETCHES: Final = counter("sipherd:stir_certificate_fetches")
"""STIR/SHAKEN certificate URLs that were not in the cache."""
STIR_CERTIFICATE_FAILURES: Final = counter("sipherd:stir_certificate_failures")
"""STIR/SHAKEN certificates that could not be fetched or were rejected."""

COUNTER_NAMES: Final = tuple(_counter_names)
COUNTER_COUNT: Final = len(COUNTER_NAMES)
COLUMN_BY_NAME: Final = {name: column_of(place) for place, name in enumerate(COUNTER_NAMES)}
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
