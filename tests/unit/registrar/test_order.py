"""Random REGISTER sequences, checked against a small model of RFC 3261 §10.3."""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from hypothesis import given
from hypothesis import strategies as st

from proxy.registrar.lookup import lookup
from tests.support.shm.racing_table import RacingTable
from tests.unit.registrar.conftest import AOR, NOW, Registrar

CSEQ_DELAY = 20


class ModelBinding(NamedTuple):
    call_id: int
    cseq: int
    expires: int
    modified: int


class Step(NamedTuple):
    call_id: int
    cseq: int
    contacts: dict[int, int] | None  # contact -> seconds; None means Contact: *
    later: int


class Model:
    """The bindings of one AoR, contact number -> ModelBinding."""

    def __init__(self) -> None:
        self.bindings: dict[int, ModelBinding] = {}

    def register(self, step: Step, now: int) -> bool:
        live = {key: modelled for key, modelled in self.bindings.items() if modelled.expires > now}
        touched = live if step.contacts is None else step.contacts
        older = [live[key] for key in touched if key in live]
        older = [modelled for modelled in older if modelled.call_id == step.call_id]
        if any(step.cseq < modelled.cseq for modelled in older):
            return False
        if any(step.cseq == modelled.cseq for modelled in older):
            return step.contacts is not None and all(
                seconds > 0
                and key in live
                and (live[key].call_id, live[key].cseq) == (step.call_id, step.cseq)
                and now - live[key].modified <= CSEQ_DELAY
                if seconds > 0 or key in live
                else True
                for key, seconds in step.contacts.items()
            )
        if step.contacts is None:
            live = {}
        for key, seconds in (step.contacts or {}).items():
            live.pop(key, None) if seconds == 0 else live.update(
                {key: ModelBinding(step.call_id, step.cseq, now + seconds, now)}
            )
        self.bindings = live
        return True


STEPS = st.builds(
    Step,
    st.integers(0, 1),
    st.integers(1, 6),
    st.one_of(st.none(), st.dictionaries(st.integers(0, 3), st.sampled_from([0, 60, 3600]), max_size=3)),
    st.sampled_from([0, 0, 1, 15, 30, 90]),
)


def lines(step: Step) -> list[bytes]:
    if step.contacts is None:
        return [b"Contact: *", b"Expires: 0"]
    return [b"Contact: <sip:alice@198.51.100.%d>;expires=%d" % item for item in step.contacts.items()]


@given(st.lists(STEPS, max_size=25))
def test_registrar_matches_the_model(steps):
    with TemporaryDirectory() as directory:
        path = str(Path(directory) / "location.table")
        table = RacingTable.create(path, 10)
        registrar, model, now, version = Registrar(table), Model(), NOW, 0
        for step in steps:
            now += step.later
            before = table.read_with_cas_token(AOR)
            accepted = model.register(step, now)
            result = registrar.register(*lines(step), cseq=step.cseq, call_id=b"call-%d" % step.call_id, now=now)
            assert result.status == (200 if accepted else 500)
            if not accepted:
                assert table.read_with_cas_token(AOR) == before
            actual = {
                binding.contact: (binding.call_id, binding.cseq, binding.expires_at)
                for binding in registrar.bindings()
                if binding.is_live(now)
            }
            assert actual == {
                b"sip:alice@198.51.100.%d" % key: (b"call-%d" % modelled.call_id, modelled.cseq, modelled.expires)
                for key, modelled in model.bindings.items()
                if modelled.expires > now
            }
            assert len(lookup(table, AOR, "", now)) == len(actual) or not accepted
            if result.is_record_changed and registrar.bindings():
                assert max(binding.replication_version for binding in registrar.bindings()) > version or any(
                    seconds == 0 for seconds in (step.contacts or {}).values()
                )
                version = max([version, *(b.replication_version for b in registrar.bindings())])
        table.close()
