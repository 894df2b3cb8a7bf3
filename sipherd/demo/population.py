"""The customers and the rate decks of the demo's provider. All numbers are from ranges reserved for fiction."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

HOME: Final = "home.example"  # the residential lines
DENTAL: Final = "harbour-dental.example"
FREIGHT: Final = "lakeside-freight.example"
LAB: Final = "lab.example"  # the phones that measure the first failover

DESK_PHONE: Final = "DeskPhone 4.2.1"
_ADAPTER: Final = "AnalogAdapter 2.8.0"
_ROUTER: Final = "HomeRouter 7.57"
_CORDLESS: Final = "DECT-Base 3.1.4"


class Account(NamedTuple):
    """A user. `user_agent` is that of the user's phone, and empty for a group. `fields` are those of the REST API."""

    aor: str
    display_name: str
    user_agent: str = ""
    fields: Mapping[str, Any] = {}


ORDINARY_LINES: Final = (
    Account(f"+13125550101@{HOME}", "Line, 12 Oak Street", _ROUTER),
    Account(f"+13125550102@{HOME}", "Line, 48 Maple Avenue", _ADAPTER),
    Account(f"+13125550103@{HOME}", "Line, 7 Canal Road", _CORDLESS, {"settings": {"forward_busy": "+17735550117"}}),
    Account(f"+13125550104@{HOME}", "Line, 230 Lake Drive", _ROUTER, {"settings": {"blocked_callers": ["+1876*"]}}),
    Account(f"+13125550105@{HOME}", "Line, 91 Station Road", _ADAPTER, {"settings": {"withhold_number": True}}),
)
NO_VOICEMAIL_LINE: Final = Account(
    f"+13125550106@{HOME}", "Line, 5 Orchard Lane", _CORDLESS, {"settings": {"voicemail": False}}
)
WRONG_PASSWORD_LINE: Final = Account(f"+13125550107@{HOME}", "Line, 64 Mill Street", _ADAPTER)
OFFLINE_LINE: Final = Account(f"+13125550108@{HOME}", "Line, 19 Birch Court", _ROUTER)
FORWARDED_LINE: Final = Account(f"+13125550109@{HOME}", "Line, 302 Park Avenue", _CORDLESS)
DO_NOT_DISTURB_LINE: Final = Account(f"+13125550110@{HOME}", "Line, 27 Chapel Street", _ROUTER)
SUSPENDED_LINE: Final = Account(f"+13125550111@{HOME}", "Line, 83 River Walk", _ADAPTER)
DEFRAUDED_LINE: Final = Account(
    f"+13125550112@{HOME}", "Line, 156 Elm Street", _ROUTER, {"settings": {"daily_cents": 500}}
)
SOFTPHONE: Final = Account(f"you@{HOME}", "Your softphone", fields={"number": "+13125550100"})

DENTAL_EXTENSIONS: Final = (
    Account(f"101@{DENTAL}", "Reception", DESK_PHONE),
    Account(f"102@{DENTAL}", "Surgery 1", DESK_PHONE),
    Account(f"103@{DENTAL}", "Surgery 2", DESK_PHONE),
    Account(f"104@{DENTAL}", "Practice office", DESK_PHONE, {"number": "+13125550121"}),
    Account(f"105@{DENTAL}", "On-call phone", "MobileApp 5.3"),
)
_OPENING_HOURS: Final = {"open_hours": "mon-fri 08:00-18:00,sat 09:00-13:00", "forward_closed": "105"}
GROUP_WITH_HOURS: Final = Account(
    f"500@{DENTAL}",
    "Appointments",
    fields={"number": "+13125550120", "settings": {"members": ["101", "104"], **_OPENING_HOURS}},
)
FREIGHT_EXTENSIONS: Final = (
    Account(f"201@{FREIGHT}", "Front desk", DESK_PHONE),
    Account(f"202@{FREIGHT}", "Sales desk", DESK_PHONE, {"number": "+13125550142"}),
    Account(f"203@{FREIGHT}", "Accounts", DESK_PHONE, {"number": "+13125550143"}),
    Account(f"204@{FREIGHT}", "Dispatch", DESK_PHONE),
    Account(f"205@{FREIGHT}", "Warehouse", _CORDLESS),
)
RING_GROUP: Final = Account(
    f"600@{FREIGHT}", "Switchboard", fields={"number": "+13125550140", "settings": {"members": ["201", "202", "203"]}}
)
HUNT_GROUP: Final = Account(
    f"601@{FREIGHT}",
    "Deliveries",
    fields={"number": "+13125550141", "settings": {"members": ["204", "205"], "hunt": True, "ring_seconds": 5}},
)
PBX: Final = Account(
    f"depot@{FREIGHT}",
    "Depot PBX",
    "IP-PBX 18.4",
    {"pbx": True, "number": "+13125550150", "settings": {"call_limit": 8}},
)
PBX_NUMBER_BLOCK: Final = "+1312555015"

ACCOUNTS: Final = (
    *ORDINARY_LINES,
    NO_VOICEMAIL_LINE,
    WRONG_PASSWORD_LINE,
    OFFLINE_LINE,
    FORWARDED_LINE,
    DO_NOT_DISTURB_LINE,
    SUSPENDED_LINE,
    DEFRAUDED_LINE,
    SOFTPHONE,
    *DENTAL_EXTENSIONS,
    GROUP_WITH_HOURS,
    *FREIGHT_EXTENSIONS,
    RING_GROUP,
    HUNT_GROUP,
    PBX,
)
TENANTS: Final = (
    {"id": DENTAL, "name": "Harbour Dental", "number": "+13125550120", "settings": {"barred": ["international"]}},
    {"id": FREIGHT, "name": "Lakeside Freight", "number": "+13125550140", "settings": {"tenant_daily_cents": 10_000}},
)

RATE_DECKS: Final = {
    "north": """\
prefix,destination,price,increment
1,United States,0.006,6/6
1415,San Francisco,0.009,6/6
1800,United States toll-free,0,6/6
1876,Jamaica,0.95,60/60
44,United Kingdom,0.021,60/1
*,Rest of the world,0.25,60/60
""",
    "south": """\
prefix,destination,price,increment
1,United States,0.008,6/6
1212,New York,0.005,6/6
1415,San Francisco,0.005,6/6
1876,Jamaica,0.98,60/60
44,United Kingdom,0.018,60/1
*,Rest of the world,0.29,60/60
""",
}
