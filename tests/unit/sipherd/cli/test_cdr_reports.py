"""The filters, totals and formats that `sipherd cdr export` and `cdr merge` share."""

from __future__ import annotations

import csv
import io
import json
import zipfile
from xml.etree import ElementTree

import pytest

from proxy.dialog.billing.cdr_fields import CallDetailRecord
from proxy.errors import SipherdError
from sipherd.cli.command_line import run_command
from tests.support.workers.child_fixtures import tokyo  # noqa: F401
from workers.cdrs import workbook

ANNA, BEN, SECRET = "+4930555100@a.example", "ben@b.example", "+4940777123"
TO_CARRIER = {"gateways": "north south", "number": "0044207946000", "dialled": "+442079460000", "cost": "0.10"}
CDRS = {
    "out": {"billed_to": ANNA, "caller_id": "+4930555100", "withheld": True} | TO_CARRIER,
    "in": {"billed_to": "192.0.2.1", "called_user": ANNA, "caller_id": "+494012345", "gateways": "south", "number": ""},
    "failed": {"billed_to": BEN, "answer": None, "gateways": "north", "number": "112", "dialled": "112"},
    "old": {"account": BEN, "caller": "sip:ben@b.example", "callee": "sip:030555100@b.example", "cost": ""},
    "forwarded": {"billed_to": ANNA, "forwarded_by": ANNA, "account": BEN} | TO_CARRIER | {"cost": "0.200001"},
}


@pytest.fixture
def report(tmp_path, capfdbinary):
    def run(*options, cdrs=CDRS):
        common = {"start": 1_800_000_000, "answer": 1_800_000_001, "duration": 0.1, "code": 200}
        lines = [{"did": did, "end": 1_800_000_010 + n} | common | cdrs[did] for n, did in enumerate(cdrs)]
        (tmp_path / "cdrs").write_text("".join(json.dumps(each) + "\n" for each in lines))
        assert run_command(["cdr", "merge", "--country", "DE", str(tmp_path / "cdrs"), *options]) == 0
        output = capfdbinary.readouterr().out
        return output if "--format" in options else [json.loads(line) for line in output.splitlines()]

    return run


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (("--user", ANNA), "out in forwarded"),
        (("--user", "030 555-100@A.example", "--direction", "outgoing"), "out forwarded"),
        (("--user", "4930555100", "--tenant", "a.example", "--direction", "incoming"), "in"),
        (("--user", "+4930555100@b.example"), ""),
        (("--user", "192.0.2.1"), "in"),
        (("--tenant", "B.example"), "failed old forwarded"),
        (("--tenant", "b.example", "--answered"), "old forwarded"),
        (("--number", "+49 (30) 555100"), "out old"),
        (("--number", "0044 20 7946 0000"), "out forwarded"),
        (("--number", "+332079460000"), ""),
        (("--number", "112"), "failed"),
        (("--carrier", "south"), "out forwarded"),
        (("--carrier", "north"), "failed"),
    ],
)
def test_filters(report, options, expected):
    assert " ".join(cdr["did"] for cdr in report(*options)) == expected


@pytest.mark.parametrize(
    "options",
    [("--user", ""), ("--tenant", " "), ("--user", "ben"), ("--number", "ben"), ("--direction", "incoming")],
)
def test_unusable_filter_is_rejected(report, options):
    with pytest.raises(SipherdError, match="must be"):
        report(*options)


@pytest.mark.parametrize("customer", [("--user", ANNA), ("--tenant", "a.example")])
@pytest.mark.parametrize("role", ["called_user", "forwarded_by", "transferred_by"])
@pytest.mark.parametrize("evidence", [{"withheld": True, "caller_id": SECRET}, {}], ids=["withheld", "old CDR"])
def test_extract_hides_another_partys_withheld_number_in_every_field(report, customer, role, evidence):
    texts = ("caller", "account", "call_id", "caller_tag", "origid", "hangup_reason", "of_a_later_version")
    assert set(texts[:-1]) <= CallDetailRecord.__annotations__.keys()
    cdr = dict.fromkeys(texts, f"sip:{SECRET}@b.example") | {"profiles": [["a", SECRET]], "variables": {"a": SECRET}}
    cdrs = {
        "call": cdr | evidence | {"billed_to": f"{SECRET}@b.example" if role == "called_user" else ANNA, role: ANNA}
    }
    outputs = [report(*customer, "--format", name, cdrs=cdrs) for name in ("json", "csv")]
    assert all(b"call" in each and SECRET[1:].encode() not in each for each in outputs)
    assert SECRET not in str(report(*customer, "--totals-by", "user", cdrs=cdrs))
    assert report(*customer, "--number", SECRET, cdrs=cdrs) == []
    assert len(report("--number", SECRET, cdrs=cdrs)) == 1, "the operator finds it"


def test_extract_shows_the_own_withheld_number_and_a_presented_one(report):
    assert [cdr.get("caller_id") for cdr in report("--user", ANNA)] == ["+4930555100", "+494012345", None]


@pytest.mark.parametrize("customer", [("--user", ANNA), ("--tenant", "a.example")])
@pytest.mark.parametrize("options", [("--format", "json"), ("--format", "csv"), ("--totals-by", "carrier")])
def test_extract_has_carriers_and_costs_only_on_request(report, customer, options):
    cdrs = {"out": CDRS["out"] | {"cost": "0.123", "failed_attempts": [{"gateway": "south"}]}}
    extract, internal = (str(report(*customer, *options, *more, cdrs=cdrs)) for more in ((), ("--internal",)))
    assert [text in each for each in (extract, internal) for text in ("south", "0.123")] == [False, False, True, True]


def test_totals_are_exact(report):
    assert report("--totals-by", "carrier")[1:] == [
        {"carrier": "north", "calls": 1, "answered": 0, "duration": "0.000", "priced": 0, "cost": "0.00"},
        {"carrier": "south", "calls": 2, "answered": 2, "duration": "0.200", "priced": 2, "cost": "0.300001"},
    ]
    large = {str(n): {"cost": "999999999999.000001"} for n in range(30)}
    assert report("--totals-by", "day", cdrs=large)[0]["cost"] == "29999999999970.00003"


HOSTILE = ["+4930555100", "007", "=1+1", "@SUM(A1)", "-1", "<r><t>a</t></r><f>1</f><r></r>", "a;=1", "Zoë"]
HOSTILE_CDRS = {str(n): {"caller_id": text} for n, text in enumerate([*HOSTILE, "\x1b\n=1"])}


@pytest.mark.usefixtures("tokyo")
def test_csv_has_local_times_and_no_formula(report):
    rows = list(csv.DictReader(io.StringIO(report("--format", "csv", cdrs=HOSTILE_CDRS).decode())))
    escaped = ["'+4930555100", "007", "'=1+1", "'@SUM(A1)", "'-1", HOSTILE[5], "a;'=1", "Zoë", "\\x1b\\n=1"]
    assert [row["caller_id"] for row in rows] == escaped
    assert (rows[0]["start"], rows[0]["duration"]) == ("2027-01-15 17:00:00+09:00", "0.100")


def test_workbook_keeps_text_and_continues_on_further_sheets(report, monkeypatch):
    monkeypatch.setattr(workbook, "_ROWS_PER_SHEET", 5)
    with zipfile.ZipFile(io.BytesIO(report("--format", "xlsx", cdrs=HOSTILE_CDRS))) as archive:
        *sheets, totals = (ElementTree.fromstring(archive.read(f"xl/worksheets/sheet{n}.xml")) for n in (1, 2, 3))
    cells = [cell for sheet in sheets for cell in sheet.findall(".//{*}c") if cell.get("r").startswith("F")]
    assert [text for cell in cells if (text := "".join(cell.itertext())) != "caller_id"] == [*HOSTILE, "\\x1b\\n=1"]
    assert {cell.get("t") for cell in cells} == {"inlineStr"}
    assert not any(sheet.findall(".//{*}f") for sheet in sheets)
    assert [float(value.text) for value in totals.findall(".//{*}v")] == [9, 9, 0.9, 0, 0]
