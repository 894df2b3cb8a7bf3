"""Rate decks are read as carriers send them, and what is ambiguous is refused with its line and column."""

from __future__ import annotations

import re
from datetime import datetime
from decimal import Decimal
from zoneinfo import ZoneInfo

import pytest

from proxy.errors import SipherdError
from tests.support.rate_decks import build_workbook, export_deck, import_deck, list_prefixes, look_up
from workers.provisioning.table_files import TableFile

PLAIN = "prefix,price,increments\n49,0.011,60/1\n4915,0.052,60/1\n4916,0.052,60/1\n4917,0.052,60/1\n"
GERMAN = (
    "Preisliste Süd;;\r\nAbrechnung im Takt 60/1;;\r\n;;\r\nZiel;Vorwahl;Preis/Min. (€)\r\n"
    'Festnetz;0049;0,0110 €\r\nMobilfunk;"004915; 004916; 004917";0,0520 €\r\n;;\r\nAlle Preise netto;;\r\n'
)
WORKBOOK = build_workbook(
    Cover=[["Rates for Example Inc."], ["Contact", "Sales"]],
    Rates=[
        ["", "Wholesale rates"],
        [],
        ["", "Destination", "Country Code", "City Code(s)", "Rate (USD)", "Billing", "Effective Date"],
        ["", "Germany", 49, "", 0.011, "60/1", datetime(2029, 12, 1)],
        ["", "Germany mobile", 49, 15, 0.052, "60/1", datetime(2029, 12, 1)],
        ["", None, 49, "16-17", None, "60/1", datetime(2029, 12, 1)],
    ],
)


def list_terms(imported) -> list[tuple[str, ...]]:
    return [(prefix, *terms) for prefix, _, *terms in export_deck(imported)[1:]]


def with_cell(heading: str, cell: str) -> str:
    """Return a deck of one row, with one cell replaced or added."""
    cells = {"Code": "49", "Rate": "0.01", heading: cell}
    return ",".join(cells) + "\n" + ",".join(f'"{each}"' for each in cells.values()) + "\n"


@pytest.mark.parametrize(
    "content",
    [
        *(GERMAN.encode(encoding) for encoding in ("utf-8", "utf-8-sig", "utf-16", "cp1252")),
        WORKBOOK,
        PLAIN.replace(",", "\t"),
        PLAIN.replace(",", "|").replace("\n", "\r"),
        "ISO,Country,Origination Prefixes,Destination Prefixes,Description,Interval 1,Interval N,Rate,Price Per Call\n"
        'DE,Germany,,49,Fixed,60,1,0.011,\nDE,Germany,,"4915, 4916, 4917",Mobile,60,1,0.052,0\n'
        'DE,Germany,"33, 43","4915, 4916, 4918",Mobile from abroad,60,1,0.031,\n',
        "Dial Code,Old Rate,New Rate,Change,Initial Increment,Subsequent Increment\n"
        "+49,0.02,$0.011,Decrease,60,1\n4915-4917,0.05,$0.052,Increase,60,1\n4918,0.05,,Deleted,,\n",
        "Landesvorwahl;Netzvorwahl;ct/min;Taktung\n+49;;1,1;60/1\n+49;015, 016, 017;5,2;60/1\n",
    ],
    ids=lambda content: str(len(content)),
)
def test_layouts_give_the_same_deck(content):
    assert list_terms(import_deck(content)) == list_terms(import_deck(PLAIN))
    assert look_up(import_deck(content), "4916012345") == "0.052 60/1"


@pytest.mark.parametrize(
    ("cell", "prefixes"),
    [
        *((f"4915{mark}4916{mark}4917", "4915 4916 4917") for mark in (" ", ",", ", ", ";", "/", "|", "\n", " / ")),
        *((f"4915{mark}4917", "4915 4916 4917") for mark in ("-", " - ", "\u2013", "..", " to ")),
        ("4930, 4915-4916", "4915 4916 4930"),
        *((cell, "4930") for cell in ("+4930", "004930", "0114930", "+49 30", "+49-30", "4930*", "4930x", "'+4930")),
        ("1-242", "1242"),
        ("+33, +49", "33 49"),
    ],
)
def test_cell_may_list_prefixes(cell, prefixes):
    assert list_prefixes(import_deck(with_cell("Code", cell))) == prefixes


@pytest.mark.parametrize(
    ("heading", "cell", "rate"),
    [
        *(("Rate", cell, "0.0125 60/60") for cell in ("0,0125", ".0125", "€ 0.0125", "0.0125 USD/min", "1.25E-2")),
        ("Rate", "1.25 ct", "0.0125 60/60"),
        ("Rate", "0.0000001", "0.000001 60/60"),
        ("Rate", "Blocked", None),
        *(("Billing", cell, "0.01 30/6") for cell in ("30/6", "30+6", "30-6", "30 sec / 6 sec")),
        ("Pulse", "1", "0.01 1/1"),
        ("Connection fee", "0,05", "0.01 60/60 +0.05"),
        ("Status", "Blocked", None),
        ("Status", "No change", "0.01 60/60"),
        ("Blocked", "yes", None),
    ],
)
def test_terms_are_exact(heading, cell, rate):
    assert look_up(import_deck(with_cell(heading, cell)), "4930") == rate


@pytest.mark.parametrize(
    ("cell", "options", "start"),
    [
        *(
            (cell, {}, "2030-02-20 00:00:00")
            for cell in ("2030-02-20", "20.02.2030", "2/20/2030", "20-Feb-30", "47534")
        ),
        ("01.02.2030", {}, "2030-02-01 00:00:00"),
        ("03/02/2030", {"date_order": "mdy"}, "2030-03-02 00:00:00"),
        ("2030-02-01 08:00 GMT+2", {}, "2030-02-01 06:00:00"),
        ("2030-02-01", {"time_zone": ZoneInfo("Europe/Berlin")}, "2030-01-31 23:00:00"),
        ("", {"effective": "2030-02-01"}, "2030-02-01 00:00:00"),
        *((cell, {}, "") for cell in ("03/02/2029", "immediately")),
    ],
)
def test_effective_dates(cell, options, start):
    assert export_deck(import_deck(with_cell("Effective", cell), **options))[1][5] == (start and f"{start} UTC")


@pytest.mark.parametrize(
    ("heading", "cell", "reason"),
    [
        ("Code", "49 30", "may be one prefix, or several"),
        ("Code", "4915-17", "may be one prefix, or several"),
        ("Code", "4917-4915", "is no range"),
        ("Code", "49151, 52", "abbreviates some"),
        ("Code", "4.9151E+11", "a spreadsheet has reformatted"),
        ("Code", "49,151", "a spreadsheet has reformatted"),
        ("Code", "030", "--country-code"),
        ("Code", "49" * 8, "more than 15 digits"),
        ("Code", "491000000-499999999", "more than 100,000"),
        ("Code", "", "empty"),
        ("Rate", "1,234", "--decimal-mark"),
        ("Rate", "-0.01", "negative"),
        ("Rate", "#REF!", "not a price"),
        ("Rate", "", "empty"),
        ("Rate", "0.10 per call", "not a price per minute"),
        ("Rate", "1e99", "is more than"),
        ("Billing", "01-Jan", "turned it into a date"),
        ("Billing", "60/0", "0 seconds"),
        ("Effective", "03/02/2030", "--date-order"),
        ("Effective", "March", "not a date"),
        ("Status", "D", "deleted or blocked"),
    ],
)
def test_ambiguous_cell_is_refused_with_its_place(heading, cell, reason):
    letter = {"Code": "A", "Rate": "B"}.get(heading, "C")
    with pytest.raises(SipherdError, match=rf"^line 3, column {letter} \({heading}\): .*{re.escape(reason)}"):
        import_deck("Our prices\n" + with_cell(heading, cell))


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        ("Code,Peak rate,Off-peak rate\n49,0.02,0.01\n", "B (Peak rate) and C (Off-peak rate); choose one"),
        ("Code,Rate\n49,0.02\n49,0.01\n", "line 3, column B (Rate): line 2 has other terms for +49"),
        ("Code,Rate\n49,0,02\n", "line 2: more cells than the header"),
        ("Code,Rate\n49,$0.02\n33,€0.02\n", "several currencies"),
        ("Code,Rate\n", "no prices"),
        ("Code,Origin,Rate\n49,33,0.01\n", "--origin"),
        ("Code,Destination\n49,Germany\n", "--column price=HEADER"),
        ("Country code,Prefix,Rate\n49,30,0.01\n", "--column area_code=B"),
        ("Prefix,Rate\n" + "".join(f"{area}555,0.01\n" for area in range(201, 400)), "--country-code 1"),
        ("Country code,Area code,Rate\n44,77 00,0.01\n", "may be one prefix, or several"),
        ("NPANXX,Interstate,Intrastate\n212555,0.01,0.02\n", "B (Interstate) and C (Intrastate); choose one"),
        ("Code,Rate,Increment (min)\n49,0.01,1\n", "is not in seconds"),
        ("49,0.01\n", "no header"),
        (WORKBOOK[:-100], "no readable workbook"),
        (build_workbook(A=[["Code", "Rate"]], B=[["Code", "Rate"]]), "--sheet"),
    ],
    ids=lambda each: str(len(each)),
)
def test_ambiguous_file_is_refused(content, reason):
    with pytest.raises(SipherdError, match=re.escape(reason)):
        import_deck(content)


@pytest.mark.parametrize(
    ("content", "options", "rate"),
    [
        (TableFile(b"Code,Peak rate,Night rate\n4930,0.02,0.01\n", columns={"price": "peak rate"}), {}, "0.02"),
        (TableFile(b"x;4930;0,02\n", columns={"prefix": "B", "price": "C"}, has_header=False), {}, "0.02"),
        (TableFile(build_workbook(A=[["Code", "Rate"]], B=[["Code", "Rate"], [49, 1.234]]), sheet="B"), {}, "1.234"),
        ("Code;Rate\n49;1,234\n33;0,02\n", {}, "1.234"),  # another row shows the decimal mark
        ("Code,Rate\n49,1.234\n", {"decimal_mark": "."}, "1.234"),
        ("Code,Current rate\n49,0.02\n", {}, "0.02"),
        ("Code,Current rate,New rate,Effective\n49,0.02,0.03,2030-02-01\n", {}, "0.02"),
        ("Code,Rate per 30 sec\n49,0.01\n", {}, "0.02"),
        ("Code,Rate,Exact match\n49,0.02,NO\n493,0,YES\n", {}, "0.02"),
        ("Code,Rate\n49 30,0.02\n", {"joins_digits": True}, "0.02"),
        ("Code,Rate\n030,0.02\n", {"country_code": "49"}, "0.02"),
        ("Code,Rate\n49,0.02\n49,0.03\n", {"takes_highest_duplicate": True}, "0.03"),
        ("Code,Rate\n49,0.02\n", {"exchange_rate": Decimal("0.9")}, "0.018"),
        ("Code,Origin,Rate\n49,,0.05\n49,33 43,0.02\n", {"origin": "+431234"}, "0.02"),
        ("Code,Origin,Rate\n49,,0.05\n4930,local,0.02\n", {"origin": "+49401234"}, "0.02"),
        ("Code,Origin,Rate\n49,,0.05\n4930,local,0.02\n", {"origin": "+431234"}, "0.05"),
        ("Code,Origin,Rate\n49,EEA,0.02\n49,Non-EEA,0.05\n", {}, "0.05"),
    ],
)
def test_options_settle_what_the_file_leaves_open(content, options, rate):
    assert look_up(import_deck(content, **options), "49301234") == f"{rate} 60/60"


@pytest.mark.parametrize(
    "content",
    [
        "Code,Rate,Effective date,Effective time\n49,0.01,2030-02-01,06:00\n",
        "Code,Rate,Effective date (GMT-6)\n49,0.01,2030-02-01\n",
        "Effective date:,01-Feb-2030 08:00\nTime zone:,UTC+02:00\nCode,Rate\n49,0.01\n",
    ],
)
def test_time_may_be_outside_the_date_cell(content):
    assert export_deck(import_deck(content))[1][5] == "2030-02-01 06:00:00 UTC"


@pytest.mark.parametrize("content", ["NPANXX,Rate\n212555,0.01\n", "NPA,NXX,Rate\n212,555,0.01\n"])
def test_north_american_columns_imply_the_country_code(content):
    assert list_prefixes(import_deck(content)) == "1212555"
