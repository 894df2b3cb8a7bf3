"""The table of upgrade steps. It follows the one in CHANGELOG.md, without the rows that `check` reports as errors."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from sipherd.upgrade_steps import policy_uses, setting_uses
from sipherd.upgrade_steps.installation import Installation, Place
from sipherd.upgrade_steps.setting_uses import has_sql_database
from workers.settings.exposure import open_server_warnings
from workers.settings.webhook import WEBHOOK_EVENT_NAMES

Condition = Callable[[Installation], object]
Locator = Callable[[Installation], Iterable[Place]]


class Rule(NamedTuple):
    """One step. It is listed if `applies` returns a true value: for each place of `locate`, or else once."""

    text: str  # what changes, and what to do
    locate: Locator | None = None
    applies: Condition = lambda _: True


def _at(*key_path: str) -> Locator:
    return lambda it: [it.locate_setting(*key_path)]


def _at_each(section: str, key: str, value: object) -> Locator:
    """Locate `key` in each `[section.NAME]` where it has this value. None stands for an omitted key."""
    return lambda it: [
        it.locate_setting(section, name, *([] if value is None else [key]), name=name)
        for name in it.get_written(section) or ()
        if it.get_written(section, name, key) == value
    ]


def _former_default(section: str, key: str, value: object, effect: str) -> Rule:
    """Return the rule for a line of 1.4's sample file whose value is no longer the default."""
    text = f"[{section}] {key} keeps the default of 1.4, so {effect}: delete the line, unless you need that"
    return Rule(text, _at(section, key), lambda it: it.get_written(section, key) == value)


def _has_auth(it: Installation) -> bool:
    return it.config.auth.enabled


def _has_checks(it: Installation) -> bool:
    return it.script is None or it.script.has_default_checks


def _checks_senders(it: Installation) -> bool:
    return _has_auth(it) and _has_checks(it)


def _has_api(it: Installation) -> bool:
    return bool(it.config.control.api_tokens)


_NEW_EVENTS: Final = ("emergency_call", "spending_alert")

_EDITS: Final = (
    _former_default("auth", "allow_rfc2069", False, "clients that send no qop cannot authenticate"),
    _former_default("cluster", "provisioned", [], "a cluster does not replicate its users"),
    _former_default("cluster", "seed", False, "a cluster does not serve after all its nodes have stopped"),
    _former_default("dialog", "cdr_copy_bytes", 1 << 32, "CDR copies are deleted at 4 GiB"),
    _former_default("dialog", "enabled", False, "calls get no CDR, and a party can send a gateway a REFER"),
    _former_default("dialog", "sharing_tag", "", "no node ends and bills a failed node's calls"),
    _former_default("location", "sharing_tag", "", "registrations may lack the cluster's tag"),
    _former_default("media", "strict_source", False, "third parties can play RTP into a call"),
    _former_default("ratelimit", "capacity", 1_024, "requests are denied beyond 1,024 busy rate limits"),
    _former_default("tls", "ciphers", "DEFAULT:@SECLEVEL=1", "outgoing TLS accepts weak keys"),
    _former_default(
        "webhook",
        "events",
        [name for name in WEBHOOK_EVENT_NAMES if name not in _NEW_EVENTS],
        f"a webhook misses {' and '.join(_NEW_EVENTS)}",
    ),
    Rule(
        "[gateways.NAME] ringing_within keeps the default of 1.4, so a gateway that hangs keeps even emergency calls: "
        "delete the line, unless you need that",
        _at_each("gateways", "ringing_within", 0),
    ),
    Rule(
        "without [auth], phones on other hosts will be rejected: set [auth] enabled = true, "
        "or [node] protected_mode = false if a firewall, the policy or a backend restricts access",
        _at("listen"),
        lambda it: it.omits("node", "protected_mode") and any(open_server_warnings(it.config)),
    ),
    Rule(
        "the file legacy-secret in runtime_dir will no longer override [node] secret: restart 1.4, which deletes it",
        _at("node", "secret"),
        setting_uses.has_own_legacy_secret,
    ),
    Rule(
        "a user who is not registered in one domain will no longer be looked up in the others: "
        "set [auth] use_domain = true to confirm that, or to false with a restart",
        _at("node", "domains"),
        setting_uses.shares_users_by_default,
    ),
    Rule(
        "the records of [tables.NAME] will no longer expire after an hour: write seconds = 3600, or 0 to keep them",
        _at_each("tables", "seconds", None),
    ),
    Rule(
        "[lookups] answer_bytes has no effect without HTTP lookups, and will cause a warning: delete the line",
        _at("lookups", "answer_bytes"),
        lambda it: it.get_written("lookups", "answer_bytes") == 16_384 and not it.config.uses_http_client,
    ),
    Rule(
        "the server will check senders and caller IDs, which the converted script did not: "
        "convert it again, or pass default_checks=False",
        policy_uses.find_checked_catch_all,
        policy_uses.is_converted,
    ),
    Rule(
        "this header will go above those that the policy has added before: pass below_added=True",
        policy_uses.find_reordered_headers,
    ),
    Rule(
        'a failure of DNS or TLS will no longer equal "no connection": test the result\'s is_unreachable',
        policy_uses.find_failure_comparisons,
    ),
    Rule("message.named() will take only bytes: use sent.header()", policy_uses.find_patched_calls_in_tests),
    Rule(
        "[gateways.NAME] will count as a carrier, which controls no phone and has no calls with carriers: "
        'set role to "carrier", "pbx", "voicemail" or "recorder"',
        setting_uses.find_unclear_sets,
    ),
    Rule(
        "the nodes will replicate their users, and an in-place upgrade refuses that change: "
        "compare with `sipherd db diff`, and set [cluster] provisioned = true with a restart, or false",
        _at("cluster"),
        setting_uses.starts_replicating_users,
    ),
)

_CHANGES: Final = (
    Rule(
        'SHA-256 will no longer be offered: if users have only that hash, set [auth] algorithms = ["SHA-256", "MD5"]',
        _at("auth"),
        lambda it: _has_auth(it) and it.omits("auth", "algorithms"),
    ),
    Rule(
        "guessing will be throttled without wrong_passwords, with which one outdated phone bans a whole office: "
        "unless you want that, delete the line after the upgrade, and restart",
        _at("flood", "wrong_passwords"),
        lambda it: it.config.flood.wrong_passwords,
    ),
    Rule(
        "a write to the full [tables.NAME] will raise sipherd.TableError: "
        "write cache = true if its records may be lost, or else check its capacity",
        _at_each("tables", "cache", None),
    ),
    Rule(
        "[tables.NAME] capacity has the tutorial's value, but the default is twice [location] capacity: "
        "delete the line after the upgrade, and restart",
        _at_each("tables", "capacity", 20_000),
    ),
    Rule(
        "outgoing TLS will need RSA keys of 2048 bits: if a server has a weaker one, "
        'set [tls] ciphers = "DEFAULT:@SECLEVEL=1"',
        _at("listen", "tls"),
        lambda it: it.config.listen.tls and it.omits("tls", "ciphers"),
    ),
    Rule(
        "the server will check senders and caller IDs for this handler too: "
        "pass default_checks=False only if the policy does all those checks itself",
        policy_uses.find_checked_catch_all,
        lambda it: not policy_uses.is_converted(it),
    ),
    Rule(
        "this copy of provider.py keeps working, but gets no fixes: "
        "the changelog says how to replace it with [service] after the upgrade",
        policy_uses.find_provider_copy,
    ),
    Rule(
        "NAME() will need credentials from a sender that is neither a gateway nor in the address table: "
        "pass authenticate=False if it must serve such senders",
        policy_uses.find_unauthenticated_calls,
        _has_auth,
    ),
    Rule(
        'is_anonymous will be false for the user "unavailable", and true for the display name "Anonymous": '
        "to find callers without a number, test from_uri.user",
        lambda it: policy_uses.find_attribute(it, "is_anonymous"),
    ),
    Rule(
        "routes() will offer an emergency call to every gateway: to restrict that, add a rule for exactly that number",
        lambda it: policy_uses.find_attribute(it, "routes"),
    ),
    Rule(
        "the password source will get the user's domain in place of [auth] realm: accept that domain",
        policy_uses.find_realm_uses,
        lambda it: it.config.auth.realm,
    ),
    Rule(
        "requests will get 503 if the database lacks the address table, because the policy reads it: "
        "`sipherd db create` adds missing tables",
        policy_uses.find_address_lookup,
    ),
    Rule(
        "the emergency numbers of COUNTRY will pass every limit: rename the constant if it is not your country",
        lambda it: policy_uses.find_constants(it, "COUNTRY"),
        lambda it: it.script and it.script.country,
    ),
    Rule(
        "[gateways.NAME] will get a Diversion header with the user: "
        "if it selects the mailbox by that, name the mailboxes after the users, or add your own Diversion",
        setting_uses.find_voicemail_sets,
        _has_checks,
    ),
    Rule(
        "a source address will no longer identify a browser: give such phones a password",
        lambda it: [it.locate_setting("listen", name) for name in ("ws", "wss") if getattr(it.config.listen, name)],
    ),
    Rule(
        "calls will be tracked: raise [dialog] capacity with a restart if you have more than 20,000 at once, "
        "or set [dialog] enabled = false for a load balancer that bills nothing",
        setting_uses.find_reason_for_tracking,
        lambda it: it.config.dialog.enabled and it.omits("dialog", "enabled"),
    ),
    Rule(
        "[gateways.NAME] will fail over if a call does not ring within 20 s: raise ringing_within for slower routes",
        setting_uses.find_new_ringing_limits,
    ),
    Rule(
        "a gateway's calls will end if a party fails both in-dialog OPTIONS and INFO: "
        "for such parties, set [dialog] ping_gateway_calls = false",
        _at("gateways"),
        lambda it: it.config.gateways and it.config.dialog.enabled and it.omits("dialog", "ping_gateway_calls"),
    ),
    Rule(
        "the relay will accept RTP only from a party's first source: "
        "if a media server changes its source without SDP, set [media] strict_source = false",
        _at("media"),
        lambda it: (
            (it.config.media.rtpengine or it.config.media.table)
            and it.config.media.strict_source
            and it.omits("media", "strict_source")
        ),
    ),
    Rule(
        "hidden Call-IDs, tags and URIs will be 11 characters longer: check that no party limits their length",
        lambda it: policy_uses.find_attribute(it, "hide_topology", "b2bua"),
    ),
    Rule(
        'the push gateway will also get the event "refresh": let it send a silent push for that, or ignore it',
        _at("push", "url"),
        lambda it: it.config.push.url,
    ),
    Rule(
        "CDRs will be written to cdr.jsonl in runtime_dir: "
        'run `sipherd setup rotation` after the upgrade, or set [dialog] cdr_file = ""',
        lambda it: [it.locate_setting("dialog" if it.config.dialog.cdr_tables else "gateways")],
        lambda it: it.config.dialog.cdr_file and it.omits("dialog", "cdr_file"),
    ),
    Rule(
        "this node will keep copies of its CDRs for 100 days, at 250 to 600 bytes each: "
        "lower [dialog] cdr_copy_days if you may not keep them that long",
        lambda it: [it.locate_setting("gateways") if it.omits("dialog") else it.locate_setting("dialog", "cdr_file")],
        lambda it: it.config.keeps_cdr_copies and not it.config.cluster.is_clustering_enabled,
    ),
    Rule(
        "the CDR copies will no longer be deleted at 4 GiB: "
        "after the upgrade, `sipherd cdr status` says if the disk will not last",
        _at("cluster"),
        lambda it: (
            it.config.keeps_cdr_copies
            and it.config.cluster.is_clustering_enabled
            and it.omits("dialog", "cdr_copy_bytes")
        ),
    ),
    Rule(
        "replication will need further tables: let the database user create tables whose names begin with sipherd_",
        _at("cluster", "provisioned"),
        lambda it: (
            it.config.cluster.provisioned and not all(x.startswith("sqlite") for x in it.config.storage.sql_urls)
        ),
    ),
    Rule(
        "calls and registrations will get the cluster's only tag, whose active node then ends and bills the calls: "
        'to keep each call with its own node, set [dialog] sharing_tag = ""',
        _at("cluster", "tags"),
        setting_uses.starts_sharing_calls,
    ),
    Rule(
        "this node will serve with its own data if no peer offers any: set seed = false if it must wait for a peer",
        setting_uses.find_default_seeds,
    ),
    Rule(
        "without a password, /mi and the console will admit only root and the server's user and group: "
        "add a control panel's user to that group, or behind a reverse proxy define [control] accounts",
        _at("control", "http"),
        lambda it: it.config.control.http and not any(each.password for each in it.config.control.all_accounts),
    ),
)

# The conditions only omit what cannot apply.
_REMINDERS: Final = tuple(
    Rule(text, applies=applies)
    for applies, text in (
        (_checks_senders, "The server follows a phone's 302. If the caller must get it, use request.reply(302, ...)"),
        (
            _has_checks,
            "List as a gateway or in the address table each server that asserts identities, needs withheld numbers, "
            "uses your domain in From, or controls phones",
        ),
        (
            lambda it: _checks_senders(it) and it.config.gateways,
            "Add each address from which a carrier sends calls to its gateway's sources, or its caller ID is removed",
        ),
        (_checks_senders, "List a voicemail server that sends unsolicited MWI as a gateway or in the address table"),
        (
            lambda it: _checks_senders(it) and it.config.gateways,
            'Set role = "pbx" for a gateway set that must see extensions in place of public numbers',
        ),
        (
            lambda it: _checks_senders(it) and it.config.gateways,
            "A gateway must read a withheld number from P-Asserted-Identity, because From is anonymous",
        ),
        (
            lambda it: it.config.gateways,
            "Add to a gateway's sources each host outside its /24 that sends re-INVITEs",
        ),
        (
            lambda it: it.config.gateways and it.config.streams.udp_bytes,
            "Add transport=tcp to the URI of a carrier or recorder whose network drops IP fragments",
        ),
        (lambda it: it.config.keeps_cdr_copies, "Allow for larger backups, because they have the CDRs of 100 days"),
        (
            lambda it: it.config.may_have_cold_standby,
            "With pacemaker-moving.crm, add a fencing device before you load the new file",
        ),
        (
            lambda it: it.config.control.http,
            "A script that reads the status page must send its password at once, and not only after a 401",
        ),
        (has_sql_database, "In scripts, replace `sipherd db add-user`, `remove-user` and `users` with `sipherd user`"),
        (_has_auth, "After a change of its password, a user gets no calls until its phones register again"),
        (has_sql_database, "To move a number or give it to several tenants, REST and CSV need move or force"),
        (_has_api, "REST must add a domain before its users, or send force"),
        (has_sql_database, "A new user or alias must not be named like an emergency number"),
        (_has_auth, "With the Ansible playbook, remove its two test users and the variable sipherd_test_users"),
        (lambda it: it.config.uses_http_client, "With pip, leave out the extra `lookups`"),
    )
)

_FINAL_STEPS: Final = (
    Rule("Run `sipherd db upgrade`", applies=has_sql_database),
    Rule("Run `sipherd setup services` on both nodes", applies=lambda it: it.config.cluster.virtual_ips),
    Rule(
        "If `sipherd setup` has written /etc/logrotate.d/sipherd, delete it, and run `sipherd setup rotation`",
        applies=lambda it: it.config.dialog.cdr_file,
    ),
    Rule(
        "If `sipherd db import-routes` got several prefixes in a cell, or all servers of a Galera cluster, repeat it",
        applies=lambda it: any(each.table == "dr_gateways" for each in it.config.gateways.values()),
    ),
    Rule(
        "every connection to Galera sets wsrep_sync_wait itself: remove init_command, and restart",
        _at("storage", "urls"),
        lambda it: any("wsrep_sync_wait" in url for url in it.config.storage.urls),
    ),
    Rule(
        "Load the shipped Prometheus rules again, and remove sipherd:neighbour_datagrams from your dashboards",
        applies=lambda it: it.config.metrics.listen,
    ),
)

RULES_BY_HEADING: Final[dict[str, tuple[Rule, ...]]] = {
    "Edit before the upgrade from 1.4:": _EDITS,
    "Review before the upgrade from 1.4:": _CHANGES,
    "No file shows whether these steps apply:": _REMINDERS,
    "After the upgrade:": _FINAL_STEPS,
}
