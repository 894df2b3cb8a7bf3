"""Places calls on a `MinimalSite`, and reports what has arrived."""

from __future__ import annotations

from tests.access.minimal_site import BOB, MinimalSite
from tests.support.features.toll_fraud_agents import LANDLINE, Agent, values


def invites(*agents: Agent) -> list[bytes]:
    return [invite.data for agent in agents for invite in agent.requests("INVITE")]


def reaches(caller: Agent, number: str, callee: Agent, /, *headers: str, **options: str) -> list[bytes]:
    """Place a call, end it, and return the INVITEs that it has brought to `callee`."""
    callee.received.clear()
    call = caller.dial(number, *headers, **options)
    received = invites(callee)
    if call.status == 200:
        call.send("BYE")
    return received


def list_callers(*agents: Agent) -> set[str]:
    """Return the user parts in From and P-Asserted-Identity of the INVITEs received."""
    received = [invite for agent in agents for invite in agent.requests("INVITE")]
    lines = [line for invite in received for name in ("From", "P-Asserted-Identity") for line in values(invite, name)]
    return {line.partition("sip:")[2].partition("@")[0] for line in lines}


def count_loop_rounds(site: MinimalSite, caller: str, status: int = 100) -> int:
    """Let Bob's phone forward to a carrier that starts each call to him anew, and return how many calls that makes."""
    site.bob.status, site.bob.response_contact = 302, f"sip:{LANDLINE}@example.com"
    site.carrier.received.clear()

    def call_again(call, _):
        if status == 180:
            site.carrier.send_180_ringing(call)
        if len(site.carrier.calls) < 20:
            site.carrier.calls.append(call)
            site.spare.dial(BOB, caller=caller)

    site.carrier.on_incoming_call = call_again
    site.spare.dial(BOB, caller=caller)
    return len(site.carrier.calls)
