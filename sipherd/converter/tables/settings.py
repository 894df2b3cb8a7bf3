"""The table that tells the script converter what to do with each core setting, module and module
parameter of OpenSIPS and Kamailio. Each entry has a MODE, which selects the action, and a TEXT,
whose meaning depends on the mode.

An entry is `TEXT | MODE`, followed by the original names: `NAME` for a core setting, `MODULE.NAME`
for a parameter and `MODULE.so` for loading a module. `NAME=VALUE` matches only that value, with 1
and 0 for yes and no. Names with wildcards apply, in their order, if no other name matches. Whatever
the table lacks is reported.

`nothing`: the setting has no effect on SIP traffic or stored data, and TEXT says why.

`missing SEVERITY`: the setting is reported with TEXT.

`policy`: the translation of the routes reads the value.

`together`: the conversion of another setting reads the value.

`set`: TEXT is the line for sipherd.toml.

Any other mode names a function in settings/converters.py.
"""

from __future__ import annotations

from fnmatch import fnmatchcase
from typing import Final

from sipherd.converter.tables.mappings import ConversionRule, parse_conversion_rules

SETTING_TABLE_TEXT: Final = """
[listen] udp, tcp, tls, ws, wss | listener
    listen socket
[listen] | port
    port tls_port_no proto_udp.udp_port proto_tcp.tcp_port proto_tls.tls_port proto_ws.ws_port
    proto_wss.wss_port
[listen] | together
    disable_tcp disable_tls enable_tls
[listen] udp = ["a=b"] | advertised
    advertised_address advertised_port
[node] domains | domain
    alias
[node] domains | subdomains
    corex.alias_subdomains
[workers] udp | number
    children udp_workers workers
[storage] urls | database
    acc.db_url alias_db.db_url auth_db.db_url avpops.db_url dialog.db_url dialplan.db_url
    dispatcher.db_url domain.db_url drouting.db_url group.db_url lcr.db_url load_balancer.db_url
    permissions.db_url sqlops.db_url sqlops.sqlcon uri.db_url uri_db.db_url usrloc.db_url
    usrloc.cachedb_url db_default_url speeddial.db_url
[gateways.registrant] table | registrant
    uac_registrant.db_url uac.reg_db_url
[gateways.registrant] | registrant_contact
    uac.reg_contact_addr
[storage] mode = "single-instance-no-db" | set
    usrloc.db_mode=0 usrloc.working_mode_preset=single-instance-no-db
[storage] mode = "single-instance-sql-write-through" | set
    usrloc.db_mode=1 usrloc.working_mode_preset=single-instance-sql-write-through
    usrloc.sql_write_mode=write-through
[storage] mode = "single-instance-sql-write-back" | set
    usrloc.db_mode=2 usrloc.working_mode_preset=single-instance-sql-write-back
    usrloc.sql_write_mode=write-back
[storage] mode = "sql-only" | sql_only
    usrloc.db_mode=3 usrloc.working_mode_preset=sql-only usrloc.cluster_mode=sql-only
[storage] mode = "full-sharing-cachedb-cluster" | set
    usrloc.working_mode_preset=full-sharing-cachedb-cluster
[storage] interval_seconds | number
    usrloc.timer_interval
[auth] use_domain | use_domain
    usrloc.use_domain auth_db.use_domain
[registrar] match_call_id = true | set
    usrloc.matching_mode=1
[registrar] cseq_delay | number
    usrloc.cseq_delay
[registrar] max_expires | number
    registrar.max_expires
[registrar] max_contacts | number
    registrar.max_contacts
[registrar] min_expires | number
    registrar.min_expires
[registrar] default_expires | number
    registrar.default_expires
[registrar] retry_after | number
    registrar.retry_after
[registrar] short_expires = "refuse" | set
    registrar.min_expires_mode=1
[registrar] path_mode | path_mode
    registrar.use_path registrar.path_mode
[auth] calculate_ha1 | boolean
    auth_db.calculate_ha1
[auth] nonce_lifetime | number
    auth.nonce_expire
[auth] algorithms = ["MD5"] | set
    auth.algorithm=MD5
[auth] algorithms = ["SHA-256"] | set
    auth.algorithm=SHA-256
[routing] answer_seconds | number
    tm.fr_inv_timeout tm.fr_inv_timer
[routing] ring_timeout_restart = "every_1xx" | set
    tm.restart_fr_on_each_reply=1
[routing] ring_timeout_restart = "first_18x" | set
    tm.restart_fr_on_each_reply=0
[routing] forward_503 = true | set
    disable_503_translation=1 tm.remap_503_500=0
[limits] timer_c_seconds | number
    tm.max_inv_lifetime
[resolver] failover_seconds | number
    tm.fr_timeout tm.fr_timer
[dialog] default_timeout | number
    dialog.default_timeout
[dialog] db_mode | dialog_mode
    dialog.db_mode
[dialog] hash_size | number
    dialog.hash_size
[dialog] profiles | profiles
    dialog.profiles_with_value
[dialog] profiles_no_value | profiles
    dialog.profiles_no_value
[dialog] options_ping_interval | number
    dialog.options_ping_interval dialog.ka_interval
[dialog] reinvite_ping_interval | number
    dialog.reinvite_ping_interval
[dialog] delete_delay | number
    dialog.delete_delay
[dialog] race_condition_timeout | number
    dialog.race_condition_timeout
[dialog] db_update_period | number
    dialog.db_update_period
[dialog] cdr_file = "calls.jsonl" | set
    acc.log_flag acc.log_missed_flag acc.cdr_flag acc.cdr_enable=1 acc.cdr_log_enable=1
[dialog] cdr_tables = true | set
    acc.db_flag acc.db_missed_flag
[dialog] cdr_variables | record_fields
    acc.db_extra acc.log_extra acc.cdr_extra acc.extra_fields acc.leg_fields
[nat] ping | number
    nathelper.natping_interval nat_traversal.keepalive_interval
[media] rtpengine | engines
    rtpengine.rtpengine_sock
[media] rtpengine | rtpproxy
    rtpproxy.rtpproxy_sock rtpproxy.db_url
[media] table | engine_table
    rtpengine.db_url
[gateways.NAME.members] | gateway_list
    dispatcher.list_file
[gateways.NAME] probe | together
    dispatcher.ds_ping_interval load_balancer.probing_interval drouting.probing_interval
[ratelimit] timer_interval | number
    ratelimit.timer_interval pipelimit.timer_interval
[ratelimit] limit_per_interval | boolean
    ratelimit.limit_per_interval
[ratelimit] expire_time | number
    ratelimit.expire_time
[streams] connections | number
    tcp_max_connections
[streams] idle_seconds | number
    tcp_connection_lifetime
[trace] hep | tracing
    siptrace.duplicate_uri proto_hep.hep_id
[tls] certificate | certificate
    tls.certificate tls.server_certificate tls.client_certificate tls_mgm.certificate
    tls_certificate
[tls] key | certificate
    tls.private_key tls.server_private_key tls.client_private_key tls_mgm.private_key
    tls_private_key
[tls] server_ca | ca_list
    tls.ca_list tls.client_ca_list tls_mgm.ca_list tls_ca_list
[tls] minimum_version = "1.2" | set
    tls.*_method=TLSv1.2+ tls.*_method=TLSv1.2 tls_mgm.tls_method=TLSv1_2 tls_method=TLSv1_2
[tls] verify_servers = false | set
    tls.verify_certificate=0 tls_verify_server=0
[tls] verify_servers = true | set
    tls.verify_certificate=1 tls_verify_server=1
[tls] | tls_file
    tls.config
[tls] | tls_domains
    tls_mgm.so
[tls] | together
    tls_mgm.server_domain tls_mgm.client_domain tls_mgm.verify_cert tls_mgm.require_cert
    tls.client_verify_certificate tls.client_require_certificate
[tables.NAME] | tables
    htable.htable
routing.py | policy
    force_rport usrloc.nat_bflag dialog.dlg_flag dialog.timeout_avp tm.fr_inv_timer_avp
    tm.fr_timer_avp dispatcher.hash_pvar dispatcher.flags dispatcher.use_default
    dispatcher.force_dst registrar.append_branches topoh.mask_callid topoh.so topos.so
    topology_hiding.th_callid_prefix mid_registrar.mode mid_registrar.insertion_mode
    permissions.peer_tag_avp pv.varset pv.shvset regex.pcre_caseless regex.pcre_multiline
    regex.pcre_dotall regex.pcre_extended http_client.connection_timeout http_client.query_result
    rest_client.curl_timeout auth.password_spec auth.calculate_ha1 auth_db.password_column
    auth_db.user_column auth_db.domain_column auth_db.load_credentials dialog.send_bye
    dialplan.attrs_pvar dispatcher.attrs_avp tm.disable_6xx_block drouting.gw_attrs_avp
    drouting.gw_id_avp uri.use_domain uri_db.use_domain speeddial.use_domain dispatcher.xavp_dst
    dispatcher.xavp_ctx dispatcher.dst_avp dispatcher.cnt_avp dispatcher.grp_avp max_while_loops
    auth.use_domain registrar.method_filtering registrar.case_sensitive alias_db.use_domain
    cfgutils.shvset auth.username_spec tm.onreply_avp_mode=0 group.table group.use_domain
    dialog.ka_timer dialog.ka_interval=0 pike.sampling_time_unit pike.reqs_density_per_unit
    auth_db.password_column_2 mid_registrar.outgoing_expires
sipherd does the same | nothing
    dns_use_search_list=1 check_via=0 enable_sctp=0 disable_sctp=1 sip_warning=0 server_signature=0
    usrloc.cluster_mode=none tcp_accept_no_cl=0 dns=0 rev_dns=0 auto_bind_ipv6=0
    disable_dns_failover=0 use_dns_failover=1 dns_try_naptr=1 dns_srv_lb=1 dns_srv_loadbalancing=1
    disable_503_translation=0 tcp_accept_aliases=0 disable_dns_blacklist=1 tm.failure_reply_mode=3
    tm.onreply_avp_mode=1 tm.auto_100trying=1 tm.noisy_ctimer=1 tm.auto_inv_100=1 tm.remap_503_500=1
    tm.ruri_matching=1 tm.via1_matching=1 tm.T1_timer=500 tm.T2_timer=4000 tm.retr_timer1=500
    tm.retr_timer2=4000 tm.blst_503=0 tm.reparse_invite=1 rr.enable_double_rr=1 rr.add_username=0
    registrar.disable_gruu=1 registrar.gruu_enabled=0 drouting.use_partitions=0
    registrar.min_expires_mode=0 usrloc.matching_mode=0 usrloc.desc_time_order=0 acc.early_media=0
    acc.report_ack=0 acc.cdr_enable=0 acc.cdr_on_failed=1 drouting.sort_order=0 acc.cdr_log_enable=0
    nathelper.ping_nated_only=1 nathelper.sipping_method=OPTIONS
    nat_traversal.keepalive_method=OPTIONS dispatcher.ds_ping_method=OPTIONS
    dispatcher.ds_probing_mode=1 drouting.probing_method=OPTIONS uac.restore_mode=auto
    load_balancer.probing_method=OPTIONS domain.register_myself=1 dialog.track_cseq_updates=1
    auth.qop=auth auth.disable_nonce_check=0 uri.use_uri_table=0 tls.require_certificate=0
    tls_require_client_certificate=0 registrar.pn_enable=0 nathelper.natping_interval=0
    websocket.sub_protocols=1 uri_db.use_uri_table=0 topos.mask_callid=0
    tls.server_require_certificate=0 tls.server_verify_client=0 tls.verify_client=0
    siptrace.hep_mode_on=1 siptrace.trace_to_database=0 acc.cdr_expired_dlg_enable=1
    siptrace.hep_version=3 siptrace.duplicate_with_hep=1 acc.cdr_start_on_confirmed=1
    dispatcher.xavp_*_mode=0 acc.detect_direction=0 drouting.use_domain=1 path.use_received=0
    ratelimit.default_algorithm=TAILDROP http_client.verify_peer=1 http_client.verify_host=2
    rest_client.ssl_verifypeer=1 rest_client.ssl_verifyhost=1 permissions.load_backends=3
    tcp_crlf_ping=1 nathelper.append_sdp_oldmediaip=0
this is the default, which the conversion assumes | nothing
    cfgengine=native cfgengine=default nathelper.nat_addr_mode=1 uac.reg_active=1 phone2tel=1
    http_client.httpredirect=0 tm.unmatched_cancel=0 usrloc.expires_type=0 auth.one_time_nonce=0
    domain.domain_attrs_table=domain_attrs drouting.force_dns=1 registrar.path_use_received=0
    tls.tls_disable_compression=1 tls.renegotiation=0 usrloc.db_update_as_insert=0
    usrloc.handle_lost_tcp=0 permissions.load_backends=65535 rtpengine.setid_default=0
    usrloc.close_expired_tcp=0 rr.ignore_sips=0 path.enable_r2=0
the routing logic is in a KEMI script, which is not converted | missing safety
    cfgengine
tunes the old server's processes, memory, caches or database access | nothing
    fork=1 mpath loadpath rundir run_dir workdir wdir disable_core_dump maxbuffer socket_workers
    open_files_limit tcp_children tcp_workers timer_workers async_workers auto_scaling_profile
    tcp_async tcp_poll_method tcp_rd_buf_size tls_max_connections use_dns_cache dns_cache_init
    pv_buffer_* pkg_mem* shm_* mlock_pages tcp_*wq_max tls.*_wq_max tm.wt_timer tm.delete_timer
    tm.timer_partitions usrloc.preload domain.db_mode=1 sqlops.sqlres permissions.db_mode
    avpops.buf_size cfgutils.lock_*_size *.*hash_size *.fetch_rows *.*_procs htable.timer_interval
    *.enable_stats *.reload_delta mem* *.version_table *.skip_version_check db_*.*_interval
    db_*.*_queries db_*.*_threshold cachedb_local.cache_table_size cachedb_local.cache_clean_period
    tm.reparse_on_dns_failover proto_*.*_max_msg_chunks
    dialog.db_fetch_rows db_*.auto_reconnect tls_threads_mode db_max_async_connections exit_timeout
    async.workers dispatcher.ds_timer_mode dispatcher.ds_hash_*
    auto_scaling_cycle rest_client.max_async_transfers rest_client.connect_poll_interval
    http_client.keep_connections dialog.wait_ack auth.force_stateless_reply tls.tls_force_run
    tls.ssl_*_buffers tls.session_cache auth.nc_array_* auth.nid_pool_no auth.otn_in_flight_*
    usrloc.db_timer_clean uac.reg_gc_interval usrloc.restart_persistency=load-from-sql
    dialog.end_timeout nathelper.natping_p* topos.db_url topos.storage topos_redis.* db_*.timeout
    db_*.retries usrloc.db_ops_ruid usrloc.db_insert_update usrloc.db_check_update pv_cache_limit
    tls_mgm.tls_library
concerns only the old server's log; see [log] | nothing
    debug debug_mode corelog log_* xlog_* stderror_* syslog_* latency_* xlog.* debugger.* acc.log_*
    rr.enable_socket_mismatch_warning acc.cdr_facility pike.pike_log_level tls.tls_log tls.tls_debug
    load_balancer.probing_verbose
concerns only the old server's control interface; see sipherd ctl and [control] | nothing
    tm.pass_provisional_replies mi_*.* ctl.* jsonrpcs.* httpd.* xmlrpc.* xhttp.* cfg_rpc.*
    tm.unix_tx_timeout
sipherd looks up no names for its addresses, except in /etc/hosts | nothing
    auto_aliases=0
sipherd also sends from a listener that has an IP route to the destination | nothing
    mhomed=1
sipherd has no SCTP listeners | missing comfort
    sctp.so
sipherd finds a dialog by its Call-ID and tags | nothing
    dialog.dlg_match_mode
sipherd has its own checks for malformed messages | nothing
    sanity.autodrop sanity.*_checks
sipherd selects a certificate by the server name that the client requests | nothing
    tls_mgm.match_*
matters only if clients must have a certificate, which is reported | nothing
    tls.server_verify_certificate tls.server_ca_* tls.server_verify_depth tls_verify_client
sipherd uses all listeners; without forking, the old server used only the first | missing comfort
    fork
sipherd runs as the user that starts it, such as the one in its systemd unit | missing comfort
    user group uid gid
sipherd adds no Server or User-Agent header | missing comfort
    server_header user_agent_header server_signature
changes only text that peers treat as opaque, or an internal key | nothing
    rr.enable_full_lr dialog.rr_param tm.auto_inv_100_reason nat*.*_from uac.rr_*_param
    rr.append_fromtag uac.restore_passwd topoh.mask_key topoh.mask_ip topoh.?param_* topoh.*_prefix
    topoh.*_checks topos.sanity_checks topology_hiding.th_*_passwd topology_hiding.th_*_encode_*
    tm.syn_branch
it only decides whether Via gets `received`, and how a host name is compared with `src_ip` | nothing
    dns rev_dns
servers that accept each other's nonces need the same [node] secret | missing comfort
    auth.secret
without the tag, is_direction() took every request for downstream | missing calls
    rr.append_fromtag=0
the old server does not load all tables of permissions, but sipherd reads them | missing safety
    permissions.load_backends
a phone's connection stays open while it is registered | nothing
    registrar.tcp_persistent_flag mid_registrar.tcp_persistent_flag
sipherd has its own TCP keepalives and WebSocket pings | nothing
    tcp_keep* websocket.keepalive_*
a SIP message over TCP without Content-Length gets 400, and its connection closes | missing comfort
    tcp_accept_no_cl
sipherd's NAT keepalives are OPTIONS for every contact that gets them | nothing
    nathelper.sipping_bflag
it concerns only the call statistics of dlgs; see sipherd ctl dlg_list | nothing
    dlgs.*
it limits how long pike remembers an idle address, not how long it blocks one | nothing
    pike.remove_latency
wherever calls get a CDR, failed and cancelled calls get one too | nothing
    acc.failed_transaction_flag acc.report_cancels
only affects functions, flags or tables that are reported wherever they are used | nothing
    avpops.avp_table exec.* cfgutils.initial_probability ndb_redis.* geoip2.path mmgeoip.*
    carrierroute.* pdt.* secsipid.* http_async_client.* http_client.httpcon cachedb_redis.*
    htable.db_* htable.*_column siptrace.trace_on tracer.trace_on sst.min_se keepalive.ping_*
    userblacklist.* userblocklist.* secfilter.* mtree.* mqueue.* tsilo.* msrp.* xhttp_prom.*
sipherd uses the same name | nothing
    dispatcher.table_name=dispatcher load_balancer.db_table=load_balancer dialog.table_name=dialog
    drouting.drr_table=dr_rules drouting.drd_table=dr_gateways drouting.drg_table=dr_groups
    permissions.address_table=address permissions.trusted_table=trusted domain.domain_table=domain
    uac_registrant.table_name=registrant uac.reg_db_table=uacreg dialplan.table_name=dialplan
    uri*.db_table=subscriber acc.db_table_acc=acc acc.db_table_missed_calls=missed_calls
    permissions.source_col=src_ip permissions.info_col=context_info drouting.drc_table=dr_carriers
    rtpengine.table_name=rtpengine rtpengine.db_table=rtpengine
sipherd uses the table's standard name: create a view | missing calls
    *.table_name *.*_table *.db_table_*
the standard column | column_name
    *.*_col *.*_column
[listen] udp | address_family
    dns_try_ipv6=0
the variable | variable
    *.*_avp *.*_pvar *.*_pvname *.*_pv *.xavp_cfg *.xavp_rcd *.xavp_contact xavp_via_*
sipherd finds the caller's group by user and domain, and otherwise uses group 0 | missing calls
    drouting.use_domain drouting.default_group
sipherd always restores From and To towards the caller | missing comfort
    uac.restore_mode uac.restore_dlg
a CDR's `duration` counts from the answer; it counted from the INVITE | missing records
    acc.cdr_start_on_confirmed
sipherd caches DNS records for their TTL, so it finds a changed address later | missing comfort
    use_dns_cache=0 dns_cache_init=0
it affects only the onsend_route, which is reported | nothing
    onsend_route_reply
it only sends events to subscribers; one that subscribes over MI needs [webhook] | missing comfort
    event_datagram.so event_stream.so event_rabbitmq.so event_xmlrpc.so
after its contact has expired, a connection stays open until it is idle | missing comfort
    usrloc.close_expired_tcp
sipherd hands out no GRUUs | missing comfort
    registrar.gruu_enabled registrar.disable_gruu
sipherd has its own rules for this | missing comfort
    dns_* *_dns_* mhomed auto_aliases tcp_*_timeout sip_warning tm.T?_timer tm.retr_timer?
    rr.enable_double_rr maxfwd.max_limit nathelper.*ping* *.*probing_*
    nathelper.remove_on_timeout_bflag dispatcher.ds_ping_* dispatcher.ds_inactive_threshold
    dispatcher.options_reply_codes auth.disable_nonce_check rtpengine.rtpengine_*tout*
    rtpengine.rtpengine_retr rest_client.connection_timeout tm.auto_inv_100 tm.auto_100trying
    tm.cancel_b_method tm.ruri_matching tm.via1_matching websocket.cors_mode dialog.detect_spirals
    topology_hiding.force_dialog uac.force_dialog uac.reg_retry_interval drouting.persistent_state
    dispatcher.ds_latency_estimator_alpha *.nortpproxy_str path.enable_double_path outbound.*
    dialog.early_timeout dialog.noack_timeout dialog.track_cseq_updates tm.max_noninv_lifetime
    auth.nonce_auth_max_drift auth.nonce_count tls.connection_timeout *.*_handshake_timeout
    tls.send_close_notify tcp_reuse_port tcp_accept_aliases siputils.options_* options.*
    nat_traversal.keepalive_method nat_traversal.keepalive_state_file
    uac_registrant.timer_interval uac.reg_timer_interval
`received` in an old Path is ignored, so phones behind NAT must register again | missing comfort
    path.use_received
sipherd caches the table: run `sipherd ctl domain_reload` after a change | missing comfort
    domain.db_mode
sipherd writes one CDR per call: see docs/billing.md | missing records
    acc.* acc.cdrs_table
sipherd traces all messages, and only to [trace] hep | missing records
    siptrace.* tracer.* proto_hep.* sipdump.*
check request.certificate_names in the policy, and set [tls] client_ca | missing safety
    tls.require_certificate tls_require_client_certificate tls_require_certificate
    tls.server_require_certificate
compare with the options in [tls] | missing safety
    tls.* tls_mgm.* tls_*
[listen] ws, wss | websocket
    websocket.so
set username and password on the gateway | missing calls
    uac_auth.credential uac.credential
sipherd always treats the domains in the table domain as its own | missing calls
    domain.register_myself
configure [cluster] | missing calls
    clusterer.* dmq.* dmq_usrloc.* *.*_cluster usrloc.cluster_mode *.enable_dmq
use @sipherd.every(seconds) if the route needs no SIP message | missing records
    rtimer.*
configure [push] | missing calls
    registrar.pn_*
only BLF is supported: see request.accept_subscription() | missing calls
    presence*.* xcap*.* pua*.* rls.*
"""

# Loading one of these only makes functions, variables, transports or parameters available.
_MODULES_INERT_ON_LOAD: Final = """
acc alias_db async auth auth_db avp avpops benchmark cachedb_local cachedb_redis carrierroute
cfgutils corex counters db_flatstore db_http db_mongodb db_mysql db_postgres db_redis db_sqlite
db_text debugger dialog dialplan dispatcher diversion dlgs domain drouting enum event_route event_routing
exec fraud_detection geoip geoip2 gflags group htable http_async_client http_client ipops jansson
janssonrpcc json jwt keepalive kemix kex lcr load_balancer mangler math mathops maxfwd mid_registrar
mmgeoip mqueue mtree nat_traversal nathelper ndb_redis options path pdt permissions phonenum pike
pipelimit posops proto_bin proto_hep proto_tcp proto_tls proto_udp proto_ws proto_wss pv ratelimit
regex registrar rest_client rr rtimer rtjson rtp_relay rtpengine rtpproxy sanity sdpops
secfilter secsipid signaling sip_i sipmsgops sipt siptrace siputils sl smsops speeddial sqlops sst
statistics stun tcpops textops textopsx tls tls_openssl tls_wolfssl tm tmx topology_hiding tracer
tsilo uac uac_auth uac_redirect uac_registrant uri uri_db userblacklist userblocklist usrloc utils
uuid xlog xml
"""

# What applies if a script loads a module without setting a parameter, where sipherd's default is
# different. The first value is Kamailio's and the second OpenSIPS'; None means no such parameter.
KAMAILIO_AND_OPENSIPS_MODPARAM_DEFAULTS: Final = {
    "tm.fr_timer": ("30000", None),
    "tm.fr_inv_timer": ("120000", None),
    "tm.fr_timeout": (None, "30"),
    "tm.fr_inv_timeout": (None, "120"),
    "tm.restart_fr_on_each_reply": ("1", "1"),
    "registrar.max_expires": ("0", "0"),
    "registrar.max_contacts": ("0", "0"),
    "registrar.use_path": ("0", "0"),
    "usrloc.use_domain": ("0", "0"),
    "auth_db.use_domain": ("0", "0"),
    "auth.algorithm": ("MD5", "MD5"),
    "dispatcher.ds_ping_interval": ("0", "0"),
    "domain.register_myself": ("0", None),
    "domain.db_mode": (None, "0"),
    "tls.verify_certificate": ("0", None),
    "auth.nonce_expire": (None, "30"),
    "nat_traversal.keepalive_interval": ("60", "60"),
    "acc.cdr_start_on_confirmed": ("0", None),
}

# Settings that have no effect unless the script uses one of these functions, keywords or settings.
SCRIPT_FEATURES_NEEDED_BY_SETTINGS: Final = {
    "acc.cdr_start_on_confirmed acc.cdrs_table acc.cdr_*_id": "acc.cdr_enable=1",
    "acc.cdr_start_on_confirmed": "dlg_manage set_dlg_profile dialog.dlg_flag=*",
    "acc.early_media acc.report_ack": "do_accounting acc_* acc.*_flag=*",
    "b2b_*.*": "b2b_* ua_session_*",
    "domain.register_myself": "myself is_myself",
    "drouting.use_domain drouting.default_group": "do_routing()",
    "ldap.*": "ldap_* h350_*",
    "mid_registrar.*": "mid_registrar_*",
    "msilo.*": "m_store m_dump",
    "nat_traversal.keepalive_*": "nat_keepalive",
    "path.enable_r2": "add_path*",
    "permissions.load_backends=1": "allow_trusted",
    "presence*.* xcap.*": "handle_subscribe handle_publish pres_* rls_*",
    "proto_hep.hep_id tracer.*": "trace sip_trace hlog",
    "rr.append_fromtag": "is_direction",
    "rr.ignore_sips": "record_route*",
    "registrar.path_use_received": "registrar.use_path=[!0]*",
    "statsd.*": "statsd_*",
    "stirshaken.* stir_shaken.*": "stirshaken_* stir_shaken_*",
    "rtpproxy.*": "*rtpproxy* *rtp_proxy* rtp_relay_*",
    "siptrace.duplicate_uri": "siptrace.trace_on=1 siptrace.trace_mode=[1-9]*",
    "siptrace.*": "siptrace.trace_on=1 siptrace.trace_mode=[1-9]* sip_trace* hlog",
    "websocket.*": "ws_handle_handshake",
    "uac.reg_*": "uac.reg_db_url=?*",
    "uac.restore_*": "uac_replace_*",
    "uac.credential uac.auth_* uac_auth.*": "uac_auth* uac_req_send b2b_*",
}

# Modules that act only when a route calls one of these functions.
FUNCTIONS_BY_PASSIVE_MODULE: Final = {
    **dict.fromkeys(("auth", "auth_db"), "*auth* *_challenge is_subscriber db_*"),
    **dict.fromkeys(("uri", "uri_db"), "*check_to *check_from *check_uri *does_uri_exist *auth_id"),
    **dict.fromkeys(("pipelimit", "ratelimit"), "pl_* rl_*"),
    "alias_db": "alias_db_*",
    "avpops": "avp_*",
    "cachedb_local": "cache_*",
    "dialplan": "dp_*",
    "fraud_detection": "check_fraud",
    "group": "*is_user_in *get_user_group",
    "http_client": "http_*",
    "permissions": "allow_* check_*address get_source_group",
    "rest_client": "rest_*",
    "rtpengine": "*rtp* *_recording",
    "speeddial": "sd_lookup",
    "sqlops": "sql_*",
}

_NOTE_FOR_MODULE_INERT_ON_LOAD: Final = "only provides functions and parameters, which are listed where they are used"
CONVERSION_RULE_BY_SETTING: Final = parse_conversion_rules(
    f"{SETTING_TABLE_TEXT}{_NOTE_FOR_MODULE_INERT_ON_LOAD} | nothing\n"
    f" {' '.join(f'{name}.so' for name in _MODULES_INERT_ON_LOAD.split())}"
)
_WILDCARD_SETTING_NAMES: Final = [name for name in CONVERSION_RULE_BY_SETTING if "*" in name or "?" in name]


def find_setting_conversion_rule(name: str, value: str) -> ConversionRule:
    """Return the conversion rule for a script setting; for an unknown one, a rule to report it."""
    for key in (f"{name}={value}", name):
        if key in CONVERSION_RULE_BY_SETTING:
            return CONVERSION_RULE_BY_SETTING[key]
    for pattern in _WILDCARD_SETTING_NAMES:
        key = f"{name}={value}" if "=" in pattern else name
        if ("." in pattern) == ("." in name) and fnmatchcase(key, pattern):
            return CONVERSION_RULE_BY_SETTING[pattern]
    return ConversionRule(name, "not converted: check what it does in the old server", "missing")
