"""Workers run for months without a garbage collector: nothing of a transfer stays in them."""

from tests.scenarios import policies
from tests.unit.routing.joints.test_mixtures import Consulting


class Confused(Consulting):
    """Who transfers names the very call in which he asks for it."""

    def consult(self, **options: str):
        return self.carrier.final_response()


def test_a_call_is_not_joined_with_itself(tmp_path):
    """It is named to the new party, as one that is not known here."""
    office = Confused(tmp_path, policies.cancels)
    (replaces,) = office.third.last("INVITE").named(b"Replaces")
    assert replaces.startswith(office.carrier.call_id.encode() + b";")
    office.react("103", 481)
    assert office.second.last("NOTIFY").body.startswith(b"SIP/2.0 481 ")
