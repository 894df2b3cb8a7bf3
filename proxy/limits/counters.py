"""Definitions of the statistics counters: shared memory column, name, and gauge flag.

The names are those of OpenSIPS (`group:name`, as `get_statistics` prints them), so OpenSIPS
monitoring works with sipherd. The group `sipherd` holds counters that OpenSIPS lacks.

An in-place upgrade keeps the process table while the old processes still write to it, so a released
column must never move: **add new counters at the end**, and give a removed one the name "". Derived
values (table usage, uptime) are not counters; the control process computes them on demand.

The string below a counter is its help text in `sipherd ctl help statistics` and the metrics.
"""

from typing import Final

# first column reserved for the message counts and latency histograms
BASE_COLUMN_OF_SIP_METRICS: Final = 256
COLUMNS_RESERVED_FOR_SIP_METRICS: Final = 1_320  # number of reserved columns
_counter_names: list[str] = []


def shm_column_for_counter(index: int) -> int:
    """Return the position (column) of a counter in the shared memory statistics table.

    `index` is the counter's index in `COUNTER_NAMES`. The two differ for later counters, which skip
    the columns that are reserved for message counts and latency histograms.
    """
    return index if index < BASE_COLUMN_OF_SIP_METRICS else index + COLUMNS_RESERVED_FOR_SIP_METRICS


def declare_counter(name: str) -> int:
    """Declare a statistics counter, and return its column in the shared memory table."""
    _counter_names.append(name)
    return shm_column_for_counter(len(_counter_names) - 1)


# core
REQUESTS_RECEIVED: Final = declare_counter("core:rcv_requests")
"""Requests received."""
RESPONSES_RECEIVED: Final = declare_counter("core:rcv_replies")
"""Responses received."""
REQUESTS_FORWARDED: Final = declare_counter("core:fwd_requests")
"""Requests forwarded."""
RESPONSES_FORWARDED: Final = declare_counter("core:fwd_replies")
"""Responses forwarded."""
REQUESTS_DROPPED: Final = declare_counter("core:drop_requests")
"""Requests deliberately dropped without a response."""
RESPONSES_DROPPED: Final = declare_counter("core:drop_replies")
"""Responses deliberately dropped."""
MALFORMED_REQUESTS: Final = declare_counter("core:err_requests")
"""Malformed requests. A fast increase indicates scanners or a broken user agent."""
MALFORMED_RESPONSES: Final = declare_counter("core:err_replies")
"""Malformed responses."""
MESSAGES_WITH_BAD_URI: Final = declare_counter("core:bad_URIs_rcvd")
"""Messages with a malformed URI."""
MESSAGES_WITH_BAD_HEADER: Final = declare_counter("core:bad_msg_hdr")
"""Messages with a malformed header."""

# sl: stateless responses
STATELESS_1XX_SENT: Final = declare_counter("sl:1xx_replies")
"""1xx responses sent statelessly."""
STATELESS_2XX_SENT: Final = declare_counter("sl:2xx_replies")
"""2xx responses sent statelessly."""
STATELESS_3XX_SENT: Final = declare_counter("sl:3xx_replies")
"""3xx responses sent statelessly."""
STATELESS_4XX_SENT: Final = declare_counter("sl:4xx_replies")
"""4xx responses sent statelessly."""
STATELESS_5XX_SENT: Final = declare_counter("sl:5xx_replies")
"""5xx responses sent statelessly."""
STATELESS_6XX_SENT: Final = declare_counter("sl:6xx_replies")
"""6xx responses sent statelessly."""
STATELESS_RESPONSES_SENT: Final = declare_counter("sl:sent_replies")
"""All responses sent statelessly."""
PARSE_ERROR_RESPONSES_SENT: Final = declare_counter("sl:sent_err_replies")
"""Error responses sent for malformed requests."""
ACKS_FOR_STATELESS_RESPONSES: Final = declare_counter("sl:received_ACKs")
"""ACKs received for stateless responses."""

# tm
STATEFUL_RESPONSES_RECEIVED: Final = declare_counter("tm:received_replies")
"""Responses received that matched a transaction."""
STATEFUL_RESPONSES_RELAYED: Final = declare_counter("tm:relayed_replies")
"""Responses relayed upstream."""
STATEFUL_RESPONSES_GENERATED: Final = declare_counter("tm:local_replies")
"""Responses generated locally in a transaction."""
SERVER_TRANSACTIONS_CREATED: Final = declare_counter("tm:UAS_transactions")
"""Server transactions created."""
CLIENT_TRANSACTIONS_CREATED: Final = declare_counter("tm:UAC_transactions")
"""Client transactions created, one per branch."""
TRANSACTIONS_ENDED_WITH_2XX: Final = declare_counter("tm:2xx_transactions")
"""Transactions completed with a 2xx response."""
TRANSACTIONS_ENDED_WITH_3XX: Final = declare_counter("tm:3xx_transactions")
"""Transactions completed with a 3xx response."""
TRANSACTIONS_ENDED_WITH_4XX: Final = declare_counter("tm:4xx_transactions")
"""Transactions completed with a 4xx response."""
TRANSACTIONS_ENDED_WITH_5XX: Final = declare_counter("tm:5xx_transactions")
"""Transactions completed with a 5xx response."""
TRANSACTIONS_ENDED_WITH_6XX: Final = declare_counter("tm:6xx_transactions")
"""Transactions completed with a 6xx response."""
TRANSACTIONS_IN_MEMORY: Final = declare_counter("tm:inuse_transactions")
"""Transactions in memory. The limit is `[limits] transactions` per worker."""
REQUESTS_RETRANSMITTED_1ST_TIME: Final = declare_counter("tm:retransmission_req_T1_1")
"""First request retransmissions (after 0.5 s). Indicates packet loss or unreachable phones."""
REQUESTS_RETRANSMITTED_2ND_TIME: Final = declare_counter("tm:retransmission_req_T1_2")
"""Second request retransmissions (1 s after the first)."""
REQUESTS_RETRANSMITTED_3RD_TIME: Final = declare_counter("tm:retransmission_req_T1_3")
"""Third request retransmissions (2 s after the second)."""
REQUESTS_RETRANSMITTED_AFTER_3RD_TIME: Final = declare_counter("tm:retransmission_req_T2")
"""Fourth and later request retransmissions."""
RESPONSE_RETRANSMISSIONS: Final = declare_counter("tm:retransmission_rpl_T2")
"""Failure responses retransmitted because no ACK arrived."""
CLIENT_TRANSACTION_TIMEOUTS: Final = declare_counter("tm:timeout_finalresponse")
"""Branches that timed out after 32 seconds without a response."""
INVITE_RING_TIMEOUTS: Final = declare_counter("tm:timeout_finalresponse_inv")
"""INVITE branches that rang until timer C fired."""

# registrar, usrloc
REGISTERS_ACCEPTED: Final = declare_counter("registrar:accepted_regs")
"""REGISTER requests accepted."""
REGISTERS_REJECTED: Final = declare_counter("registrar:rejected_regs")
"""REGISTER requests rejected."""
CONTACTS_EXPIRED: Final = declare_counter("usrloc:location-expires")
"""Contacts that expired."""

# sipherd: receiving
RECEIVED_DATAGRAMS: Final = declare_counter("sipherd:received_datagrams")
"""Datagrams received."""
SENT_DATAGRAMS: Final = declare_counter("sipherd:sent_datagrams")
"""Datagrams sent."""
declare_counter("")  # a free column
SEND_ERRORS: Final = declare_counter("sipherd:send_errors")
"""Datagrams that the kernel failed to send."""
DATAGRAMS_DROPPED_BY_KERNEL: Final = declare_counter("sipherd:receive_drops")
"""Datagrams dropped by the kernel because a receive queue was full. If above 0, add workers or
raise `receive_buffer`.
"""
DATAGRAMS_DROPPED_AFTER_WORKER_STALL: Final = declare_counter("sipherd:stale_datagrams")
"""Datagrams dropped because the worker had stalled for two seconds or more."""
KEEPALIVES_RECEIVED: Final = declare_counter("sipherd:keepalives")
"""Non-SIP keepalives received, such as CRLF."""
STUN_REQUESTS_RECEIVED: Final = declare_counter("sipherd:stun")
"""STUN requests received."""
DROPPED_MALFORMED: Final = declare_counter("sipherd:dropped_malformed")
"""Malformed messages dropped because no response was possible."""
DATAGRAMS_TO_OTHER_WORKERS: Final = declare_counter("sipherd:handed_off")
"""Datagrams passed to the worker that owns their Call-ID: up to (N-1)/N with N workers."""
DATAGRAMS_FROM_OTHER_WORKERS: Final = declare_counter("sipherd:handed_in")
"""Datagrams received from other workers."""
IPC_MESSAGES_LOST_TO_FULL_INBOX: Final = declare_counter("sipherd:inbox_full")
"""Messages lost because another process's inbox was full. See `[workers] inbox_bytes`."""
WORKER_WAKEUPS_BY_IPC_MESSAGE: Final = declare_counter("sipherd:inbox_wakeups")
"""Times a worker was woken up by a message in its inbox."""
IPC_MESSAGES_RECEIVED: Final = declare_counter("sipherd:internal_messages")
"""Internal messages that workers received from other processes."""

# sipherd: routing
STATELESS_REQUESTS_FORWARDED: Final = declare_counter("sipherd:stateless_requests")
"""Requests forwarded statelessly, such as ACKs for 2xx."""
STATELESS_RESPONSES_FORWARDED: Final = declare_counter("sipherd:stateless_responses")
"""Responses forwarded statelessly. An increase without a restart indicates a worker crash."""
RETRANSMISSIONS_ABSORBED: Final = declare_counter("sipherd:retransmissions_absorbed")
"""Retransmitted requests absorbed. Indicates packet loss or a slow server."""
REJECTED_AT_TRANSACTION_LIMIT: Final = declare_counter("sipherd:transactions_refused")
"""Requests rejected with 503 because a worker reached `[limits] transactions`."""
LOOPS_DETECTED: Final = declare_counter("sipherd:loops_detected")
"""482 Loop Detected responses sent. Indicates a routing loop between two systems."""
TOO_MANY_HOPS: Final = declare_counter("sipherd:too_many_hops")
"""483 Too Many Hops responses sent. Indicates a routing loop between two systems."""
TIMER_C_FIRED: Final = declare_counter("sipherd:timer_c_fired")
"""Calls that rang until timer C fired."""
POLICY_ERRORS: Final = declare_counter("sipherd:policy_errors")
"""Requests for which the policy failed; the log has the location."""
POLICY_HTTP_REQUESTS: Final = declare_counter("sipherd:lookups")
"""HTTP requests made by the policy."""
POLICY_HTTP_FAILURES: Final = declare_counter("sipherd:lookup_failures")
"""HTTP requests by the policy that failed."""
POLICY_SQL_QUERIES: Final = declare_counter("sipherd:sql_queries")
"""SQL queries made by the policy."""
POLICY_SQL_FAILURES: Final = declare_counter("sipherd:sql_query_failures")
"""SQL queries by the policy that failed."""
ASYNC_LOOKUPS_REJECTED: Final = declare_counter("sipherd:pendings_refused")
"""Async lookups by the policy that were rejected because too many were pending."""
ASYNC_LOOKUP_TIMEOUTS: Final = declare_counter("sipherd:pendings_late")
"""Async lookups by the policy that timed out."""
DNS_QUERIES: Final = declare_counter("sipherd:dns_queries")
"""DNS queries."""
DNS_FAILURES: Final = declare_counter("sipherd:dns_failures")
"""DNS queries that failed."""

# sipherd: authentication
AUTH_ACCEPTED: Final = declare_counter("sipherd:auth_accepted")
"""Requests authenticated successfully."""
AUTH_CHALLENGES: Final = declare_counter("sipherd:auth_challenges")
"""401 and 407 challenges sent. An increase without `auth_accepted` suggests password guessing."""
AUTH_WRONG_CREDENTIALS: Final = declare_counter("sipherd:auth_wrong")
"""Authentication failures caused by a wrong password or an unknown user."""
AUTH_USER_MISMATCHES: Final = declare_counter("sipherd:auth_not_owner")
"""Requests with valid credentials for an address that belongs to another user."""
AUTH_DIGEST_URI_MISMATCHES: Final = declare_counter("sipherd:auth_other_uri")
"""Credentials whose digest URI differs from the Request-URI. If an upstream proxy rewrites it, see
`[auth] check_uri`.
"""
AUTH_STALE_NONCES: Final = declare_counter("sipherd:auth_stale")
"""Credentials with an expired nonce; the phone retries automatically."""
AUTH_REPLAYS: Final = declare_counter("sipherd:auth_replays")
"""Credentials with a reused nonce. An increase suggests a replay attack."""
AUTH_DATABASE_UNAVAILABLE: Final = declare_counter("sipherd:auth_unavailable")
"""Requests rejected with 503 because the user was not cached and the database was down."""
AUTH_NO_HA1_FOR_ALGORITHM: Final = declare_counter("sipherd:auth_no_hash")
"""Credentials whose algorithm has no hash in the user's row. See `[auth] algorithms`."""
AUTH_DATABASE_LOOKUPS: Final = declare_counter("sipherd:auth_fetches")
"""User lookups in the database."""
AUTH_DATABASE_LOOKUP_FAILURES: Final = declare_counter("sipherd:auth_fetch_failures")
"""User lookups in the database that failed."""
AUTH_WAITS_FOR_DATABASE: Final = declare_counter("sipherd:auth_waits")
"""Requests that waited for a user lookup. If nearly all do, `[auth] cache_ttl` is too short."""
NONCES_EVICTED: Final = declare_counter("sipherd:nonces_evicted")
"""Nonces evicted before they expired. If this increases, raise `[auth] nonces`."""

# sipherd: tables
LOCATION_TABLE_FULL_ERRORS: Final = declare_counter("sipherd:table_full")
"""Registrations rejected because the location table was full. Raise `[location] capacity`."""
LOCK_TIMEOUTS: Final = declare_counter("sipherd:lock_timeouts")
"""Table updates abandoned because another process held the lock for too long."""
CORRUPT_SHM_RECORDS: Final = declare_counter("sipherd:corrupt_records")
"""Corrupt records found in shared tables. If above 0, report a bug and include the log."""
SHM_WRITE_CONFLICTS: Final = declare_counter("sipherd:commit_conflicts")
"""Table updates retried because another process changed the record first."""
LOCKS_RECOVERED_AFTER_CRASH: Final = declare_counter("sipherd:repairs")
"""Table locks recovered from crashed processes."""
LEAKED_SHM_SLOTS_RECLAIMED: Final = declare_counter("sipherd:slots_scavenged")
"""Table slots reclaimed after a crash, or because a busy table could not free them at once."""

# storage
STORAGE_ROWS_WRITTEN: Final = declare_counter("storage:rows_written")
"""Rows written to databases."""
STORAGE_ROWS_DELETED: Final = declare_counter("storage:rows_deleted")
"""Rows deleted from databases."""
STORAGE_TRANSACTIONS: Final = declare_counter("storage:transactions")
"""Database transactions."""
STORAGE_FAILURES: Final = declare_counter("storage:failures")
"""Database transactions that failed."""
ROWS_REJECTED_BY_DATABASE: Final = declare_counter("storage:rows_refused")
"""Rows rejected by a reachable database. Run `sipherd db check`."""
TABLE_COMPARISONS_WITH_DATABASE: Final = declare_counter("storage:comparisons")
"""Full comparisons of an in-memory table with a database."""
QUERIES_TO_STORAGE_PROCESS: Final = declare_counter("storage:questions")
"""Queries that workers sent to the storage process."""
RESPONSES_DELAYED_FOR_DATABASE: Final = declare_counter("storage:parked")
"""Responses that had to wait for the database."""
DATABASE_WAIT_TIMEOUTS: Final = declare_counter("storage:parked_late")
"""Requests rejected with 503 because the database did not respond in time."""
DATABASE_WAIT_QUEUE_OVERFLOWS: Final = declare_counter("storage:parked_refused")
"""Requests rejected with 503 because too many responses were waiting for the database."""

# sipherd: processes
PROCESS_RESTARTS: Final = declare_counter("sipherd:restarts")
"""Processes that were restarted."""
CONFIG_RELOADS: Final = declare_counter("sipherd:reloads")
"""Configuration reloads."""
CONFIG_RELOADS_REJECTED: Final = declare_counter("sipherd:reloads_refused")
"""Configuration reloads that were rejected."""
REJECTED_DURING_SHUTDOWN: Final = declare_counter("sipherd:refused_stopping")
"""Requests rejected with 503 because the server or a listener was shutting down."""
SLOW_EVENT_LOOP_ITERATIONS: Final = declare_counter("sipherd:slow_turns")
"""Times a worker was blocked for `[workers] slow_seconds`, usually by the policy."""
PROCESS_HANGS: Final = declare_counter("sipherd:hangs")
"""Processes killed because they stopped sending heartbeats."""
LOG_LINES_DROPPED: Final = declare_counter("sipherd:log_lines_dropped")
"""Log lines dropped because they could not be written fast enough."""
EVENT_LOOP_ITERATIONS: Final = declare_counter("sipherd:turns")
"""Iterations of the workers' event loops. Datagrams per iteration indicate the load."""
INTERNAL_ERRORS: Final = declare_counter("sipherd:internal_errors")
"""Unexpected exceptions in sipherd. If above 0, report a bug and include the log."""

# sipherd: limits
REQUESTS_OVER_RATE_LIMIT: Final = declare_counter("sipherd:pipe_refusals")
"""Requests denied by a rate limit."""
RATE_LIMIT_TABLE_FULL_ERRORS: Final = declare_counter("sipherd:pipes_full")
"""Requests denied because the pipe table was full. Raise `[ratelimit] capacity`."""
DATAGRAMS_FROM_BANNED_SOURCES: Final = declare_counter("sipherd:flood_stopped")
"""Datagrams dropped because their source was banned."""
FLOOD_BANS: Final = declare_counter("sipherd:flood_bans")
"""Bans of source addresses."""
SOURCES_EVICTED_FROM_FLOOD_TABLE: Final = declare_counter("sipherd:flood_displaced")
"""Sources evicted from the flood table while still being counted. A fast increase indicates spoofed
addresses, or that `[flood] capacity` is too low.
"""

# sipherd: overload (shed requests by type)
SHED_OPTIONS: Final = declare_counter("sipherd:shed_options")
"""OPTIONS requests rejected or dropped because of overload."""
SHED_REGISTERS: Final = declare_counter("sipherd:shed_registers")
"""New registrations rejected or dropped because of overload."""
SHED_INVITES: Final = declare_counter("sipherd:shed_invites")
"""New calls rejected or dropped because of overload."""
SHED_OTHER_REQUESTS: Final = declare_counter("sipherd:shed_others")
"""Other new requests rejected or dropped because of overload."""
SHED_REGISTER_REFRESHES: Final = declare_counter("sipherd:shed_refreshes")
"""Registration refreshes rejected or dropped because of overload."""
SHED_AFTER_LONG_QUEUEING: Final = declare_counter("sipherd:shed_late")
"""New requests dropped because they were older than `[overload] stale_ms`, or their queue was nearly full."""
SHED_BY_KERNEL_FILTER: Final = declare_counter("sipherd:shed_unread")
"""REGISTER requests dropped by the kernel socket filter because of overload."""
SHED_WITH_503: Final = declare_counter("sipherd:shed_answered")
"""New requests rejected with 503 because of overload."""
OVERLOAD_EPISODES: Final = declare_counter("sipherd:overloads")
"""Times a worker became overloaded and started to reject new requests."""

# dialog
CREATED_DIALOGS: Final = declare_counter("dialog:processed_dialogs")
"""Dialogs created."""
EXPIRED_DIALOGS: Final = declare_counter("dialog:expired_dialogs")
"""Dialogs ended because they reached their maximum duration."""
FAILED_DIALOGS: Final = declare_counter("dialog:failed_dialogs")
"""Dialogs that failed before being established."""

# sipherd: dialogs
DIALOGS_NOT_CREATED_TABLE_FULL: Final = declare_counter("sipherd:dialogs_untracked")
"""Calls rejected or not tracked because the dialog table was full. Raise `[dialog] capacity`."""
DIALOG_UPDATES_LOST: Final = declare_counter("sipherd:dialog_commits_refused")
"""Dialog updates lost because the dialog table was full. Raise `[dialog] capacity`."""
DIALOG_PROFILE_TABLE_FULL_ERRORS: Final = declare_counter("sipherd:profiles_full")
"""Times the profile table was full, which should never happen. If above 0, report a bug and include the log."""
CALLS_OVER_DIALOG_PROFILE_LIMIT: Final = declare_counter("sipherd:profile_refusals")
"""Calls rejected by a profile limit."""
STALE_DIALOG_PROFILE_ENTRIES_REMOVED: Final = declare_counter("sipherd:profile_members_swept")
"""Stale profile entries removed after a worker crash."""
BYES_SENT_BY_SERVER: Final = declare_counter("sipherd:dialog_byes")
"""BYE requests generated by the server. An increase suggests that phones disappear mid-call."""
DIALOG_PINGS: Final = declare_counter("sipherd:dialog_pings")
"""In-dialog pings sent."""
DIALOGS_DROPPED_UNREPLICATED: Final = declare_counter("sipherd:dialogs_forgotten")
"""Ended dialogs dropped before all nodes had received them. If this increases, raise `[dialog]
capacity` or bring the missing node back.
"""
CDR_WRITTEN: Final = declare_counter("sipherd:cdr_written")
"""CDRs written."""
CDR_FAILURES: Final = declare_counter("sipherd:cdr_failures")
"""Failed attempts to write CDRs. If above 0, check for a full disk."""

# sipherd: cluster
CLUSTER_FRAMES_SENT: Final = declare_counter("sipherd:cluster_frames_sent")
"""Frames sent to other nodes."""
CLUSTER_BYTES_SENT: Final = declare_counter("sipherd:cluster_bytes_sent")
"""Bytes sent to other nodes."""
CLUSTER_FRAMES_RECEIVED: Final = declare_counter("sipherd:cluster_frames_received")
"""Frames received from other nodes."""
CLUSTER_BYTES_RECEIVED: Final = declare_counter("sipherd:cluster_bytes_received")
"""Bytes received from other nodes."""
CLUSTER_FRAMES_DROPPED: Final = declare_counter("sipherd:cluster_frames_dropped")
"""Frames dropped because the peer was down or its send queue was full."""
CLUSTER_HEARTBEATS_DROPPED: Final = declare_counter("sipherd:cluster_beats_dropped")
"""Heartbeats dropped because there was no connection to the peer."""
CLUSTER_FRAMES_RELAYED: Final = declare_counter("sipherd:cluster_frames_relayed")
"""Frames relayed between two nodes that have no direct link."""
CLUSTER_RECORDS_SENT: Final = declare_counter("sipherd:cluster_records_sent")
"""Records sent to other nodes."""
CLUSTER_RECORDS_APPLIED: Final = declare_counter("sipherd:cluster_records_applied")
"""Records from other nodes that were applied."""
CLUSTER_RECORDS_NOT_APPLIED: Final = declare_counter("sipherd:cluster_records_refused")
"""Records from other nodes not applied because the table was full or locked."""
CLUSTER_RECORDS_REPAIRED: Final = declare_counter("sipherd:cluster_records_repaired")
"""Records repaired by comparison with a peer. Increases only after a failure."""
REPLICATION_BATCHES_RESENT: Final = declare_counter("sipherd:cluster_resends")
"""Replication batches retransmitted. Indicates loss on the cluster link."""
REPLICATION_BATCHES_MISSED: Final = declare_counter("sipherd:cluster_gaps")
"""Replication batches that were missed. Indicates loss on the cluster link."""
REPLICATION_RING_BUFFER_OVERRUNS: Final = declare_counter("sipherd:cluster_overruns")
"""Overruns of the change ring, each of which triggers a full comparison with the peers."""
CLUSTER_SNAPSHOTS_TRANSFERRED: Final = declare_counter("sipherd:cluster_snapshots")
"""Full table snapshots transferred between nodes."""
CLUSTER_SNAPSHOTS_FAILED: Final = declare_counter("sipherd:cluster_snapshots_failed")
"""Snapshot transfers that failed."""
REPLICATION_BATCHES_WITH_CLOCK_SKEW: Final = declare_counter("sipherd:cluster_clock_leads")
"""Replication batches not applied because the peer's clock is too far ahead. Check NTP."""
TOMBSTONES_DROPPED_UNREPLICATED: Final = declare_counter("sipherd:removals_forgotten")
"""Tombstones of deleted registrations dropped before all nodes had received them. If this
increases, raise `[location] capacity` or bring the missing node back.
"""
CLUSTER_HANDSHAKES_REJECTED: Final = declare_counter("sipherd:cluster_hellos_refused")
"""Handshakes rejected because the peer has different `contents` or another `[node] secret`. See
`trouble` in `cluster_status`.
"""
CLUSTER_BAD_FRAMES: Final = declare_counter("sipherd:cluster_bad_frames")
"""Malformed cluster frames."""
CLUSTER_FRAMES_FROM_BEFORE_RESTART: Final = declare_counter("sipherd:cluster_stale_frames")
"""Frames that a peer sent before its latest restart."""
CLUSTER_UNKNOWN_FRAMES: Final = declare_counter("sipherd:cluster_unknown_frames")
"""Frames of an unknown type."""
LIMIT_COUNTS_FROM_PEERS_DROPPED: Final = declare_counter("sipherd:cluster_counts_refused")
"""Counters from other nodes that did not fit. Raise `[dialog] capacity`; the maximum is 65,536 of each kind."""
CLUSTER_FRAMES_WITH_SPOOFED_NODE_ID: Final = declare_counter("sipherd:cluster_impostors")
"""Frames sent under another node's ID. Check the keys."""
CLUSTER_CONNECTIONS_REFUSED: Final = declare_counter("sipherd:cluster_connections_refused")
"""Cluster connections rejected for an unknown key or, without keys, an unknown address."""

SERVER_UPGRADES: Final = declare_counter("sipherd:upgrades")
"""In-place upgrades."""
SERVER_UPGRADES_REJECTED: Final = declare_counter("sipherd:upgrades_refused")
"""In-place upgrades that were rejected before anything changed."""
SERVER_UPGRADES_FAILED: Final = declare_counter("sipherd:upgrades_failed")
"""In-place upgrades that failed."""

# sipherd: streams
CONNECTIONS_OPEN: Final = declare_counter("sipherd:streams_open")
"""Open TCP, TLS and WebSocket connections."""
CONNECTIONS_OPENED: Final = declare_counter("sipherd:streams_opened")
"""TCP, TLS and WebSocket connections opened."""
CONNECTIONS_CLOSED: Final = declare_counter("sipherd:streams_closed")
"""TCP, TLS and WebSocket connections closed."""
CONNECTIONS_REJECTED: Final = declare_counter("sipherd:streams_refused")
"""Connections rejected by a limit in `[streams]`."""
TLS_OR_WS_HANDSHAKES_FAILED: Final = declare_counter("sipherd:streams_greetings_failed")
"""Failed TLS or WebSocket handshakes. Indicates old phones or a wrong certificate."""
STALLED_CONNECTIONS_CLOSED: Final = declare_counter("sipherd:streams_stuck")
"""Connections closed because the peer stopped reading."""
CONNECTIONS_CLOSED_FOR_BAD_SIP: Final = declare_counter("sipherd:streams_unreadable")
"""Connections closed because the peer did not send valid SIP."""
CONNECTION_PINGS_SENT: Final = declare_counter("sipherd:streams_pings")
"""Pings sent over connections."""
TCP_REQUESTS_RESENT_TO_WORKER: Final = declare_counter("sipherd:streams_repeated")
"""Requests from connections that were passed to a worker again after 500 ms without a response."""
MESSAGES_TO_CLOSED_CONNECTIONS: Final = declare_counter("sipherd:streams_undelivered")
"""Messages not delivered because their connection had closed."""

NAT_PINGS: Final = declare_counter("sipherd:nat_pings")
"""NAT keepalives (OPTIONS) sent."""
TLS_CERTIFICATE_DAYS_LEFT: Final = declare_counter("sipherd:certificate_days_left")
"""Days until the first `[tls]` certificate expires."""

# set by the timekeeper each second
WORKER_LOAD_PERCENT: Final = declare_counter("load:load")
"""Current average load of the UDP workers, in percent."""
WORKER_LOAD_PERCENT_1_MIN: Final = declare_counter("load:load1m")
"""Average load of the UDP workers over one minute, in percent."""
WORKER_LOAD_PERCENT_10_MIN: Final = declare_counter("load:load10m")
"""Average load of the UDP workers over ten minutes, in percent."""
TOTAL_LOAD_PERCENT: Final = declare_counter("load:load-all")
"""Current average load of all processes, in percent."""
TOTAL_LOAD_PERCENT_1_MIN: Final = declare_counter("load:load1m-all")
"""Average load of all processes over one minute, in percent."""
TOTAL_LOAD_PERCENT_10_MIN: Final = declare_counter("load:load10m-all")
"""Average load of all processes over ten minutes, in percent."""
LOCATION_TABLE_PEAK_BYTES: Final = declare_counter("shmem:max_used_size")
"""Peak number of bytes in use in the location table."""

NOTIFY_REQUESTS_SENT: Final = declare_counter("sipherd:notifies")
"""BLF and presence NOTIFY requests sent."""
SUBSCRIPTIONS_REFUSED: Final = declare_counter("sipherd:subscriptions_refused")
"""Subscriptions rejected by a capacity limit; the log event `subscription rejected` has the reason."""

SDPS_FAILED_ON_ALL_MEDIA_RELAYS: Final = declare_counter("sipherd:media_failures")
"""SDP bodies that no media relay accepted; the call was rejected or has no audio."""
MEDIA_RELAY_ERROR_RESPONSES: Final = declare_counter("sipherd:media_errors")
"""Error responses from media relays; the log has the reasons."""
MEDIA_RELAY_TIMEOUTS: Final = declare_counter("sipherd:media_silences")
"""Commands to media relays that timed out."""
MEDIA_RELAY_COMMANDS_DROPPED: Final = declare_counter("sipherd:media_questions_refused")
"""Commands to media relays not sent because the worker had too many pending."""
CALLS_WITH_ONE_WAY_AUDIO: Final = declare_counter("sipherd:media_one_way")
"""Answered calls in which one party sent no media (one-way audio)."""

PUSH_NOTIFICATIONS_SENT: Final = declare_counter("sipherd:pushes_sent")
"""Push notifications accepted by a push service."""
PUSH_NOTIFICATIONS_FAILED: Final = declare_counter("sipherd:pushes_refused")
"""Push notifications that were rejected, timed out or exceeded a `[push]` limit."""
PHONES_REGISTERED_AFTER_PUSH: Final = declare_counter("sipherd:phones_woken")
"""Apps that re-registered after a push notification."""
PHONES_NOT_REGISTERED_AFTER_PUSH: Final = declare_counter("sipherd:phones_too_late")
"""Apps that did not re-register within `[push] seconds`."""

DNS_SLOW_QUERIES: Final = declare_counter("dns:dns_slow_queries")
"""DNS queries that took more than 100 ms."""
SQL_SLOW_QUERIES: Final = declare_counter("sql:sql_slow_queries")
"""SQL queries that took more than 100 ms."""
REDIS_SLOW_QUERIES: Final = declare_counter("cdb:cdb_slow_queries")
"""Redis queries that took more than 100 ms."""
SQL_TOTAL_QUERIES: Final = declare_counter("sql:sql_total_queries")
"""SQL queries."""
REDIS_TOTAL_QUERIES: Final = declare_counter("cdb:cdb_total_queries")
"""Redis queries."""

# sipherd: rejected out-of-dialog requests, by source of the rejection
REJECTIONS_BY_PHONE: Final = declare_counter("sipherd:refusals_phone")
"""Out-of-dialog requests rejected by a registered phone."""
REJECTIONS_BY_GATEWAY: Final = declare_counter("sipherd:refusals_gateway")
"""Out-of-dialog requests rejected by a gateway."""
REJECTIONS_BY_REMOTE_SERVER: Final = declare_counter("sipherd:refusals_server")
"""Out-of-dialog requests rejected by a next hop that is neither a phone nor a gateway."""
REJECTIONS_FOR_NO_ANSWER: Final = declare_counter("sipherd:refusals_no_answer")
"""Out-of-dialog requests that timed out or had no reachable target."""
REJECTIONS_FOR_UNREGISTERED_USER: Final = declare_counter("sipherd:refusals_no_phone")
"""Out-of-dialog requests rejected because the callee was not registered."""
REJECTIONS_FOR_NO_GATEWAY: Final = declare_counter("sipherd:refusals_no_gateway")
"""Out-of-dialog requests rejected because no gateway was available."""
REJECTIONS_BY_CALL_LIMIT: Final = declare_counter("sipherd:refusals_limit")
"""Out-of-dialog requests rejected by a profile limit."""
REJECTIONS_BY_RATE_LIMIT: Final = declare_counter("sipherd:refusals_pipe")
"""Out-of-dialog requests rejected by a rate limit."""
REJECTIONS_FOR_WRONG_PASSWORD: Final = declare_counter("sipherd:refusals_password")
"""Out-of-dialog requests rejected because of a wrong password."""
REJECTIONS_FOR_USER_MISMATCH: Final = declare_counter("sipherd:refusals_other_user")
"""Out-of-dialog requests rejected because they used another user's address."""
REJECTIONS_FOR_DATABASE_FAILURE: Final = declare_counter("sipherd:refusals_database")
"""Out-of-dialog requests rejected because the database was unavailable."""
REJECTIONS_FOR_OVERLOAD: Final = declare_counter("sipherd:refusals_overload")
"""Out-of-dialog requests rejected because of overload, or too many transactions or dialogs."""
REJECTIONS_FOR_BAD_REQUEST: Final = declare_counter("sipherd:refusals_request")
"""Out-of-dialog requests rejected because they violate SIP, such as Max-Forwards 0."""
REJECTIONS_FOR_POLICY_ERROR: Final = declare_counter("sipherd:refusals_fault")
"""Out-of-dialog requests rejected because of an error in the policy."""
REJECTIONS_BY_POLICY: Final = declare_counter("sipherd:refusals_policy")
"""Out-of-dialog requests rejected by a decision of the policy."""

MESSAGES_TRACED: Final = declare_counter("sipherd:traced")
"""Messages copied for traces."""
TRACED_MESSAGES_LOST: Final = declare_counter("sipherd:trace_drops")
"""Traced messages lost because a collector was unreachable or too slow."""

CALL_AND_REGISTRATION_EVENTS_LOST: Final = declare_counter("sipherd:events_lost")
"""History events lost, locally or on the way to other nodes, because a queue was full or a worker overloaded."""
WEBHOOK_EVENTS_DELIVERED: Final = declare_counter("sipherd:webhook_events")
"""Events accepted by `[webhook] url`."""
WEBHOOK_FAILURES: Final = declare_counter("sipherd:webhook_failures")
"""Webhook requests that failed or timed out; they are retried."""
WEBHOOK_EVENTS_QUEUED: Final = declare_counter("sipherd:webhook_waiting")
"""Events queued for the webhook."""
WEBHOOK_EVENTS_DROPPED: Final = declare_counter("sipherd:webhook_dropped")
"""Webhook events dropped because the queue was full or the receiver rejected them for good."""

SCRIPT_TABLE_EVICTIONS: Final = declare_counter("sipherd:tables_full")
"""Writes that a full table of the policy has rejected, and records that a full cache has evicted."""
PERIODIC_JOB_RUNS: Final = declare_counter("sipherd:timed_runs")
"""Runs of the policy's `@every` functions."""
REQUESTS_ORIGINATED_BY_POLICY: Final = declare_counter("sipherd:own_requests")
"""Requests originated by the policy, one per contact."""

CALL_TRANSFERS_STARTED: Final = declare_counter("sipherd:transfers")
"""Transfers that the server started because of a REFER or a management command."""
CALL_TRANSFERS_COMPLETED: Final = declare_counter("sipherd:transfers_joined")
"""Transfers that connected the transferee to the transfer target."""
CALL_TRANSFERS_FAILED: Final = declare_counter("sipherd:transfers_failed")
"""Transfers that failed, leaving the original call unchanged."""

REJECTIONS_FOR_MEDIA_RELAY_FAILURE: Final = declare_counter("sipherd:refusals_media")
"""Out-of-dialog requests rejected because no media relay accepted the call."""

REJECTIONS_FOR_FORBIDDEN_TARGET: Final = declare_counter("sipherd:refusals_forbidden_target")
"""Initial requests that failed because their target led to a protected address."""
REQUESTS_TO_FORBIDDEN_TARGETS: Final = declare_counter("sipherd:forbidden_targets")
"""Requests not sent because they led to a protected address, or would have controlled another tenant's phone."""
FORBIDDEN_REFERS: Final = declare_counter("sipherd:forbidden_refers")
"""REFER requests rejected because the sender may not transfer the recipient."""

STIR_SIGNED: Final = declare_counter("sipherd:stir_signed")
"""SHAKEN PASSporTs that this server has created."""
STIR_DIV_PASSPORTS_CREATED: Final = declare_counter("sipherd:stir_diverted")
"""PASSporTs of type div that this server has created for forwarded calls."""
STIR_VERIFIED: Final = declare_counter("sipherd:stir_verified")
"""Calls that passed STIR/SHAKEN verification."""
STIR_VERIFICATIONS_FAILED: Final = declare_counter("sipherd:stir_failed")
"""Signed calls that failed STIR/SHAKEN verification."""
STIR_UNSIGNED_CALLS_RECEIVED: Final = declare_counter("sipherd:stir_unsigned")
"""Calls that could not be verified because they had no SHAKEN PASSporT."""
STIR_CERTIFICATE_FETCHES: Final = declare_counter("sipherd:stir_certificate_fetches")
"""STIR/SHAKEN certificate URLs that were not in the cache."""
STIR_CERTIFICATE_FAILURES: Final = declare_counter("sipherd:stir_certificate_failures")
"""STIR/SHAKEN certificates that could not be fetched or were rejected."""

CURRENT_WARNINGS: Final = declare_counter("sipherd:warnings")
"""Current warnings, such as an expiring certificate. `sipherd ctl warnings` lists them."""
TLS_CERTIFICATES: Final = declare_counter("sipherd:certificates")
"""`[tls]` certificates in use. If there is none, `certificate_days_left` is 0 too."""

UNCONFIRMED_CALL_ENDS: Final = declare_counter("sipherd:unconfirmed_ends")
"""Calls whose gateway confirmed none of the server's BYEs. The carrier may still be billing them."""
LATE_ANSWERS: Final = declare_counter("sipherd:late_answers")
"""Answers from a gateway that came after the call had failed or been answered, and were hung up."""
CHALLENGES_NOT_WATCHED: Final = declare_counter("sipherd:challenges_not_watched")
"""Digest challenges that came too fast to be checked for the cause `no_credentials`. This is normal under load."""
ANSWERED_DIALOGS: Final = declare_counter("sipherd:answered_dialogs")
"""Tracked calls that were answered. With `dialog:failed_dialogs`, it gives the answer ratio."""
TASK_CALLS: Final = declare_counter("sipherd:task_calls")
"""Calls of the policy's tasks."""
TASK_FAILURES: Final = declare_counter("sipherd:failed_task_calls")
"""Calls of tasks that ended with a TaskError."""
REJECTIONS_NOT_ANNOUNCED: Final = declare_counter("sipherd:rejections_not_announced")
"""Wrong passwords that came too fast to tell the other workers, which may also report them as `no_credentials`."""
UNCONFIRMED_BINDINGS: Final = declare_counter("sipherd:unconfirmed_bindings")
"""With anycast or `homes`: new bindings whose 200 was sent before all reachable peers had acknowledged them."""
DROPPED_DURING_SHUTDOWN: Final = declare_counter("sipherd:dropped_stopping")
"""New requests that arrived at the end of a shutdown, and were left to their retransmission."""
REJECTIONS_AT_SHUTDOWN: Final = declare_counter("sipherd:refusals_shutdown")
"""Out-of-dialog requests rejected because the node or a listener was shutting down."""
MEDIA_MOVES_STARTED: Final = declare_counter("sipherd:media_moves_started")
"""Calls that had to move to another media relay, after a failure or by command."""
MEDIA_MOVES_COMPLETED: Final = declare_counter("sipherd:media_moves")
"""Calls that have moved to another media relay."""
MEDIA_MOVE_FAILURES: Final = declare_counter("sipherd:media_move_failures")
"""Attempts to move a call's media that a party or the new relay did not accept."""
MS_WITHOUT_MEDIA_RELAY: Final = declare_counter("sipherd:media_outage_ms")
"""Milliseconds that answered calls spent without a working media relay, summed over the calls."""
CALLS_ENDED_WITHOUT_MEDIA: Final = declare_counter("sipherd:media_lost_calls")
"""Calls that the server ended because their media session was lost and could not be moved."""
MEDIA_CHECKS_POSTPONED: Final = declare_counter("sipherd:media_checks_postponed")
"""Checks of a call's media relay that were postponed because a worker had 20,000 moves pending."""
TAKEOVER_CONNECTIONS: Final = declare_counter("sipherd:takeover_connections")
"""Connections of another node that this node has tried to reset after a takeover."""
TAKEOVER_ERRORS: Final = declare_counter("sipherd:takeover_errors")
"""Reset probes that could not be sent, and TCP handshakes that came too fast to be recorded for them."""
TAKEOVER_ACK_FALLBACKS: Final = declare_counter("sipherd:takeover_ack_fallbacks")
"""Reset probes sent as SYN instead of ACK, because the handshake was not recorded or the reset helper was down."""
DATAGRAMS_DROPPED_WITHOUT_LEASE: Final = declare_counter("sipherd:datagrams_without_lease")
"""Messages dropped because they arrived on a virtual IP whose lease this node does not hold."""
DIALOG_CHANGES_LOST: Final = declare_counter("sipherd:dialog_changes_lost")
"""Changes of calls that were dropped because the dialog table stayed full or locked."""
OWN_REQUESTS_CHALLENGED: Final = declare_counter("sipherd:own_requests_challenged")
"""In-dialog requests of the server that failed because it had no valid credentials for the party."""
MEDIA_MOVES_WITHOUT_AUDIO: Final = declare_counter("sipherd:media_moves_without_audio")
"""Moves after which the new relay received no audio from a party that should send some."""
RECORDER_SESSIONS: Final = declare_counter("sipherd:recorder_sessions")
"""SIPREC sessions that a recorder has accepted."""
RECORDER_FAILURES: Final = declare_counter("sipherd:recorder_failures")
"""Times that a recorder rejected a request, hung up or fell silent, or that none was available."""
RECORDING_PAUSES: Final = declare_counter("sipherd:recording_pauses")
"""Pauses of SIPREC recordings."""
MS_UNRECORDED: Final = declare_counter("sipherd:ms_unrecorded")
"""Milliseconds of calls that should have been recorded and were not. It grows during a gap."""
DATAGRAMS_HELD_WITHOUT_LEASE: Final = declare_counter("sipherd:datagrams_held_for_lease")
"""Messages from other machines that reached a virtual IP before its lease. Each waits for up to 1.5 seconds."""
UNRECORDED_CALLS_ENDED: Final = declare_counter("sipherd:unrecorded_calls_ended")
"""Calls that the server ended because their recording was lost for longer than `max_gap`."""
HELD_MESSAGES_DROPPED: Final = declare_counter("sipherd:held_messages_dropped")
"""CANCELs and failure responses dropped because the phone did not reconnect in time, or too many were waiting."""
MEDIA_RELAYS_MARKED_DOWN: Final = declare_counter("sipherd:media_relays_marked_down")
"""Times that a media relay was marked as down."""
DIRECTORY_DATABASE_LOOKUPS: Final = declare_counter("sipherd:directory_lookups")
"""Queries for `find_user()` or a user's settings, which are needed only while the user directory is incomplete."""
INVALID_USER_SETTINGS: Final = declare_counter("sipherd:invalid_user_settings")
"""Times that the policy got a default in place of a stored setting that its model rejects."""
USER_SETTINGS_CHANGES: Final = declare_counter("sipherd:user_settings_changes")
"""Changes of settings that the policy has stored with `User.change`."""
AUTH_ACCEPTED_BY_ADDRESS: Final = declare_counter("sipherd:auth_accepted_by_address")
"""Requests that a user's source address has authenticated in place of a digest."""
TRUNK_VALUES_IGNORED: Final = declare_counter("sipherd:trunk_values_ignored")
"""Source addresses, fixed contacts and number blocks that were not loaded, because they are invalid or did not fit."""
CDR_COPY_LAG_SECONDS: Final = declare_counter("sipherd:cdr_copy_lag_seconds")
"""For how long this node has had CDRs that no peer has confirmed."""
CDR_COPY_BYTES: Final = declare_counter("sipherd:cdr_copy_bytes")
"""Size of the CDR copies on this node's disk."""
CDR_COPY_GAPS: Final = declare_counter("sipherd:cdr_copy_gaps")
"""Periods for which CDRs may be missing from the copies; `sipherd cdr status` lists them."""
CDR_COPY_FAILURES: Final = declare_counter("sipherd:cdr_copy_failures")
"""Failed attempts to read or write CDR copies, also for lack of disk space. They are retried."""
CDR_COPIES_DELETED_EARLY: Final = declare_counter("sipherd:cdr_copies_deleted_early")
"""Files of CDR copies that were deleted before `[dialog] cdr_copy_days`, because `cdr_copy_bytes` was reached."""
CDR_SPACE_PROBLEMS: Final = declare_counter("sipherd:cdr_space_problems")
"""Disks or limits that will not hold the CDRs of the next 14 days; `sipherd cdr status` lists them."""
REFRESH_PUSHES_SENT: Final = declare_counter("sipherd:refresh_pushes_sent")
"""Push notifications that asked an app to refresh its registration. They also count in `pushes_sent`."""
LOCAL_REFRESHES: Final = declare_counter("sipherd:local_refreshes")
"""REGISTERs to which an edge proxy has responded itself, because they changed nothing."""

COUNTER_NAMES: Final = tuple(_counter_names)
COUNTER_COUNT: Final = len(COUNTER_NAMES)
SHM_COLUMN_BY_COUNTER_NAME: Final = {
    name: shm_column_for_counter(place) for place, name in enumerate(COUNTER_NAMES) if name
}
# Gauges are reset to 0 in the row of a process that has exited.
SHM_COLUMNS_OF_GAUGES: Final = frozenset(
    {
        *(TRANSACTIONS_IN_MEMORY, CONNECTIONS_OPEN, TLS_CERTIFICATE_DAYS_LEFT, LOCATION_TABLE_PEAK_BYTES),
        *(
            WORKER_LOAD_PERCENT,
            WORKER_LOAD_PERCENT_1_MIN,
            WORKER_LOAD_PERCENT_10_MIN,
            TOTAL_LOAD_PERCENT,
            TOTAL_LOAD_PERCENT_1_MIN,
            TOTAL_LOAD_PERCENT_10_MIN,
        ),
        WEBHOOK_EVENTS_QUEUED,
        CURRENT_WARNINGS,
        *(CDR_COPY_LAG_SECONDS, CDR_COPY_BYTES, CDR_COPY_GAPS, CDR_SPACE_PROBLEMS),
        TLS_CERTIFICATES,
    }
)
BASE_COLUMN_OF_STATELESS_NXX_SENT: Final = STATELESS_1XX_SENT - 1  # + first digit of the status
# + first digit of the status (2..6)
BASE_COLUMN_OF_NXX_TRANSACTIONS: Final = TRANSACTIONS_ENDED_WITH_2XX - 2
