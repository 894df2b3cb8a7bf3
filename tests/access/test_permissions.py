"""No sender achieves what the table in SECURITY.md denies it, and honest senders achieve what it permits."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import cycle
from pathlib import Path

import pytest

from loadtests.nodes.tutorial import tutorial_policy
from proxy.features.access import branch_check, guard, owner
from proxy.features.access.permissions import PERMISSIONS, Action, Role
from proxy.features.b2bua import consultation, parking
from proxy.features.blf import call_index, subscribe
from proxy.features.pickup import call_pickup
from proxy.features.policy_tools.auto_answer import _ALERT_AND_CALL_INFO_HEADERS, _AUTO_ANSWER_HEADERS
from tests.access.attempts import ATTEMPTS, COMMANDS, HONEST_IDENTITIES, IDENTITIES, Sender
from tests.access.provider import BOB, LAYOUTS, OURS, Provider
from tests.support.features.toll_fraud_agents import CARRIER, LANDLINE, ROOT
from tests.support.sizes import IS_FULL_SIZE, sized

OPEN_POLICY = Path(__file__).with_name("open_policy.py").read_text()
POLICIES = {path.stem: path.read_text() for path in sorted((ROOT / "conf").rglob("*.py"))}
POLICIES["provider"] = tutorial_policy()
WITH_INTERCOM = ["routing", "provider", "residential", "two_carriers", "spending_caps", "mobile", "office"]


def read_table() -> dict[Action, set[Role]]:
    """Return the roles that have "yes" in each row of the table."""
    section = (ROOT / "SECURITY.md").read_text().partition("## Who may do what")[2]
    table = re.search(r"(?m)(^\|.*\n)+", section[section.index("| Action ") :])[0]
    (_, *roles), _, *rows = ([cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines())
    assert {cell for _, *cells in rows for cell in cells} == {"yes", "no"}
    return {
        Action(action): {Role(role) for role, cell in zip(roles, cells, strict=True) if cell == "yes"}
        for action, *cells in rows
    }


TABLE = read_table()


def test_the_code_has_the_table_of_the_manual():
    assert TABLE == PERMISSIONS
    assert set(TABLE) == set(Action) == set(ATTEMPTS)


def find_breaches(provider: Provider, attempts=ATTEMPTS, identities=IDENTITIES, has_all_pairs=False) -> Iterator[str]:
    """Yield each forbidden attempt that succeeds.

    Unless `has_all_pairs` is True, an unusual way of addressing is tried under the own address and one other identity.
    """
    rotation = cycle(identities)
    roles = [role for role in Role if role is not Role.CARRIER or provider.is_tracked]  # which has the gateways
    for action, attempt_by_name in attempts.items():
        for role in [role for role in roles if role not in TABLE[action]]:
            for name, attempt in attempt_by_name.items():
                is_exhaustive = has_all_pairs or action not in COMMANDS or name.endswith(" by AoR")
                for identity in identities if is_exhaustive else dict.fromkeys(["own address", next(rotation)]):
                    if not IDENTITIES[identity].is_local and Role.UNAUTHENTICATED in TABLE[action]:
                        continue
                    if attempt(Sender(provider, role, IDENTITIES[identity])):
                        yield f"{role.value}, {identity}: {action.name}, {name}"
                    provider.reset()
    assert provider.list_errors() == []


# The first spelling of each command. The server recognises the others, whatever the policy is.
PLAIN_ATTEMPTS = ATTEMPTS | {
    action: {
        name: attempt for name, attempt in ATTEMPTS[action].items() if name.startswith(first.header.partition(":")[0])
    }
    for action, (first, *_) in COMMANDS.items()
}


@pytest.mark.parametrize("layout", [x if x == "tls" else pytest.param(x, marks=pytest.mark.slow) for x in LAYOUTS])
def test_server_denies_what_the_table_denies(tmp_path, layout):
    provider, is_main = Provider(tmp_path, OPEN_POLICY, layout), IS_FULL_SIZE or layout == "udp"
    assert [*find_breaches(provider, ATTEMPTS if is_main else PLAIN_ATTEMPTS, has_all_pairs=is_main)] == []


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["udp", "tls", "shared address", "two sites"])
def test_server_denies_commands_without_dialog_tracking(tmp_path, layout):
    attempts = {action: PLAIN_ATTEMPTS[action] for action in COMMANDS}
    assert [*find_breaches(Provider(tmp_path, OPEN_POLICY, layout, is_tracked=False), attempts)] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("policy", "layout"),
    sized(
        [
            *((policy, "udp") for policy in POLICIES),
            *(
                (policy, layout)
                for policy in ("routing", "provider")
                for layout in ("tls", "two sites", "shared realm")
            ),
        ],
        full=[(policy, layout) for policy in POLICIES for layout in LAYOUTS],
    ),
)
def test_no_shipped_policy_permits_more(tmp_path, policy, layout):
    has_phones = IS_FULL_SIZE or "lookup" in POLICIES[policy].replace("enum_lookup", "")
    identities = IDENTITIES if has_phones else ["own address"]
    assert [*find_breaches(Provider(tmp_path, POLICIES[policy], layout), PLAIN_ATTEMPTS, identities)] == []


def list_failures(provider: Provider, action: Action, roles: set[Role], *endings: str) -> list[str]:
    """Return the honest attempts that fail, of those whose names have one of these endings."""
    failures, names = [], [name for name in ATTEMPTS[action] if name.endswith(endings)]
    assert names
    for role in roles:
        for identity in HONEST_IDENTITIES if role is not Role.TRUSTED else ["own address"]:
            for name in names:
                if not ATTEMPTS[action][name](Sender(provider, role, IDENTITIES[identity])):
                    failures.append(f"{role.value}, {identity}: {action.name}, {name}")
                provider.reset()
    return failures


@pytest.mark.parametrize("layout", LAYOUTS)
def test_server_permits_what_the_table_permits(tmp_path, layout):
    provider, failures = Provider(tmp_path, OPEN_POLICY, layout), []
    for action, roles in TABLE.items():
        if layout == "two sites" and action is Action.PICK_UP:  # the simulated sites do not share their calls
            roles = roles - {Role.OWNER}
        if Role.UNAUTHENTICATED in roles:
            assert ATTEMPTS[action]["the own call by AoR"](
                Sender(provider, Role.UNAUTHENTICATED, IDENTITIES["own address"])
            )
        failures += list_failures(provider, action, roles - {Role.UNAUTHENTICATED}, " by AoR", " in a call to him")
    for action in COMMANDS:
        failures += list_failures(provider, action, {Role.SAME_TENANT}, " in a call from him")
        if layout in ("udp", "shared NAT", "shared address"):  # elsewhere no request reaches a phone by its Contact
            failures += list_failures(provider, action, {Role.SAME_TENANT}, " by Contact")
    assert failures == []


@pytest.mark.parametrize("layout", ["udp", "tls", "shared NAT", "two sites", "edge proxy"])
def test_colleagues_keep_their_in_dialog_requests_without_dialog_tracking(tmp_path, layout):
    provider = Provider(tmp_path, OPEN_POLICY, layout, is_tracked=False)
    for action, (command, *_) in COMMANDS.items():
        for direction in ("to", "from"):
            attempt = ATTEMPTS[action][f"{command.header.partition(':')[0]} in a call {direction} him"]
            assert attempt(Sender(provider, Role.SAME_TENANT, IDENTITIES["own address"])), (action, direction)
            provider.reset()


@pytest.mark.parametrize("policy", WITH_INTERCOM)
def test_shipped_policies_keep_the_intercom_of_colleagues(tmp_path, policy):
    assert list_failures(Provider(tmp_path, POLICIES[policy]), Action.AUTO_ANSWER, {Role.SAME_TENANT}, " by AoR") == []


@pytest.mark.parametrize("layout", LAYOUTS)
def test_intercom_call_from_another_tenant_still_rings(tmp_path, layout):
    provider = Provider(tmp_path, OPEN_POLICY, layout)
    icon = "<http://example.net/eve.png>;purpose=icon"
    assert (provider.eve.register(), provider.eve.dial(provider.fay.aor).status) == (200, 200)
    assert provider.eve.dial(provider.bob.aor, f"Call-Info: <sip:x>;answer-after=0, {icon}").status == 200
    assert [invite.named(b"Call-Info") for invite in provider.bob.requests("INVITE")] == [[icon.encode()]]


@pytest.mark.parametrize("name", [each.decode() for each in (*_AUTO_ANSWER_HEADERS, *_ALERT_AND_CALL_INFO_HEADERS)])
@pytest.mark.parametrize("spell", [str, str.lower, str.upper])
def test_every_auto_answer_header_is_removed_between_tenants_only(tmp_path, name, spell):
    provider = Provider(tmp_path, OPEN_POLICY)
    for caller in provider.eve, provider.ann:
        assert caller.dial(provider.bob.aor, f"{spell(name)}: <sip:x>;delay=0").status == 200
    assert [bool(invite.named(name.encode())) for invite in provider.bob.requests("INVITE")] == [False, True]


@pytest.mark.parametrize("event", ["refer;id=2", "message-summary", "presence.winfo", "Conference"])
def test_notify_that_only_reports_a_state_passes_between_tenants(tmp_path, event):
    provider = Provider(tmp_path, OPEN_POLICY)
    assert provider.eve.dial(provider.bob.aor).send("NOTIFY", f"Event: {event}") == 200


@pytest.mark.parametrize("role", [Role.SAME_TENANT, Role.OTHER_TENANT])
def test_subscription_stored_before_release_1_4_must_be_made_again(tmp_path, monkeypatch, role):
    provider = Provider(tmp_path, OPEN_POLICY)
    sender = Sender(provider, role, IDENTITIES["anonymous in Bob's domain, with own identity"])
    with monkeypatch.context() as earlier_version:
        earlier_version.setattr(subscribe, "may", _permit)
        earlier_version.setattr(subscribe.subscription_fields, "ADMITTED_FIELD", b"unknown")
        leg, first_status = sender.start("SUBSCRIBE", provider.bob.aor, "Event: dialog")
    identity = f"P-Preferred-Identity: <{sender.agent.aor}>"
    assert (first_status, leg.send("SUBSCRIBE", "Event: dialog", identity)) == (200, 481)


def test_user_behind_a_trusted_edge_proxy_is_not_trusted(tmp_path):
    provider = Provider(tmp_path, OPEN_POLICY, "edge proxy")
    provider.trust_edge_proxy()
    for action in (*COMMANDS, Action.REPLACE, Action.HAND_OVER):
        role = Role.OWNER if action is Action.HAND_OVER else Role.SAME_TENANT
        assert list_failures(provider, action, {role}, " by AoR", " in a call to him") == []
        for name, attempt in ATTEMPTS[action].items():
            assert not attempt(Sender(provider, Role.OTHER_TENANT, IDENTITIES["own address"])), name
            provider.reset()


@pytest.mark.parametrize("policy", POLICIES)
def test_shipped_policy_forwards_no_subscription_to_anothers_mailbox(tmp_path, policy):
    provider = Provider(tmp_path, POLICIES[policy])
    for role in (Role.UNAUTHENTICATED, Role.OTHER_TENANT, Role.SAME_TENANT):
        for identity in IDENTITIES.values():
            sender = Sender(provider, role, identity)
            bob, own = f"sip:{BOB}@{OURS}", sender.agent.aor
            for uri, to in [(bob, bob), (bob, own), (own, bob), (f"sip:{BOB}@{sender.partner.domain}", own)]:
                sender.start("SUBSCRIBE", uri, "Event: message-summary", to=to)
    named = [request.request_uri + request.to_uri for request in provider.voicemail.requests("SUBSCRIBE")]
    assert [each for each in named if BOB.encode() in each] == []


def test_residential_policy_forwards_a_subscription_to_the_own_mailbox(tmp_path):
    provider = Provider(tmp_path, POLICIES["residential"])
    assert provider.bob.new_leg(provider.bob.aor).send("SUBSCRIBE", "Event: message-summary") == 200
    assert [request.uri.user for request in provider.voicemail.requests("SUBSCRIBE")] == [BOB.encode()]


@pytest.mark.parametrize("policy", POLICIES)
def test_shipped_policy_sends_no_message_to_a_carrier(tmp_path, policy):
    provider = Provider(tmp_path, POLICIES[policy])
    for agent in (provider.eve, provider.stranger):
        for host in (OURS, agent.domain or OURS, CARRIER, f"{OURS};maddr={CARRIER}", "carrier.example"):
            agent.new_leg(f"sip:{LANDLINE}@{host}").send("MESSAGE")
    assert provider.carrier.requests() == []


def _permit(*_):
    return True


CHECKS = {
    "each branch": (guard, "check_branch", lambda *_: 0),
    "Replaces": (guard, "check_referenced_calls", _permit),
    "the sender of a forwarded call": (
        branch_check,
        "find_sender",
        lambda forwarding: branch_check.Actor(is_trusted=True),
    ),
    "the route through a peer": (branch_check, "_is_checked_by_peer_node", lambda forwarding, _: forwarding.dialog_id),
    "a subscription to an address": (
        branch_check,
        "_is_subscription_at_server",
        lambda forwarding, target, _: not target.aor,
    ),
    "a second placeholder": (branch_check, "_may_be_passed_again", lambda *_: False),
    "maddr behind a proxy": (owner, "_destination_of", owner.contact_hostport),
    "the hops of a route set": (owner, "_list_later_hops", lambda *_: set()),
    "the source of a REGISTER": (owner, "hosts_traversed_by_register", lambda *_: []),
    "the port of a REGISTER": (owner, "_names_other_port", lambda *_: False),
    "the rest of a Path": (owner, "_path_leads_to_sender", _permit),
    "the policy's choice": (owner, "_is_chosen_by_policy", _permit),
    "the address of a phone": (owner, "_is_registered_at", _permit),
    "BLF": (subscribe, "may", _permit),
    "pickup": (call_pickup, "may", _permit),
    "the owner of a ringing call": (call_index, "is_permitted", _permit),
    "parking": (parking, "require_permission", _permit),
    "the consultation call": (consultation, "may_hand_over", _permit),
}


@pytest.mark.slow
@pytest.mark.parametrize("check", CHECKS)
def test_the_removal_of_each_check_is_noticed(tmp_path, monkeypatch, check):
    monkeypatch.setattr(*CHECKS[check])
    layouts = ("shared address", "udp", "edge proxy", "two sites")
    providers = (Provider(tmp_path / layout, OPEN_POLICY, layout) for layout in layouts)
    assert any(next(find_breaches(provider, PLAIN_ATTEMPTS, ["own address"]), None) for provider in providers)
