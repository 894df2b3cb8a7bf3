"""The files that the cases import. Their lengths follow the number of users, and each round changes every row."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final

import xlsxwriter

from loadtests.nodes.servers import DOMAIN
from loadtests.speed.interfaces.population import LARGE_TENANT, ROUTE_GATEWAYS, format_cdrs, make_user, name_prefix

ROUTES_PER_USER: Final = 2
TRUNK: Final = f"trunk@{DOMAIN}"


def _list_users(size: int, round_number: int) -> Iterator[str]:
    yield "username,domain,password"
    yield from (f"{x.extension},{x.domain},secret-{round_number}-{x.number}" for x in map(make_user, range(size)))


def _list_tenant_users(first_extension: int, size: int, round_number: int) -> Iterator[str]:
    yield "username,password"
    yield from (f"{first_extension + index},secret-{round_number}-{index}" for index in range(size // 10))


def _list_tenant_numbers(size: int, round_number: int) -> Iterator[str]:
    yield "alias,user"
    yield from (f"line{round_number}x{n},{make_user(5 * n).extension}@{LARGE_TENANT}" for n in range(size // 10))


def _list_trunk_numbers(size: int, _round_number: int) -> Iterator[str]:
    yield "alias,user"
    yield from (f"+1312{4_000_000 + index},{TRUNK}" for index in range(size // 10))


def _list_tenants(size: int, round_number: int) -> Iterator[str]:
    yield "domain,name"
    yield from (f"firm{index}.example,Firm {index} of round {round_number}" for index in range(size // 50))


def _list_routes(size: int, round_number: int) -> Iterator[str]:
    yield "prefix,gateways"
    yield from (f"{name_prefix(n)},{ROUTE_GATEWAYS[round_number % 2]}" for n in range(ROUTES_PER_USER * size))


def _list_rates(size: int, round_number: int) -> Iterator[str]:
    yield "Destination,Dial code,Rate,Billing"
    yield from (f"Zone {n % 500},{name_prefix(n)},0.{100 + n % 800 + round_number:04},60/1" for n in range(size))


def _list_cdrs(size: int, round_number: int) -> Iterator[str]:
    now_ms, first = time.time_ns() // 1_000_000, (10 + round_number) * size
    ends_ms = {first + index: now_ms - size + index for index in range(size)}
    return map(str.rstrip, format_cdrs([*map(make_user, range(size))], ends_ms))


INPUT_FILES: Final[dict[str, Callable[[int, int], Iterator[str]]]] = {
    "users.csv": _list_users,
    "tenant-users.csv": partial(_list_tenant_users, 500_000),
    "portal-users.csv": partial(_list_tenant_users, 600_000),
    "tenant-numbers.csv": _list_tenant_numbers,
    "trunk-numbers.csv": _list_trunk_numbers,
    "tenants.csv": _list_tenants,
    "routes.csv": _list_routes,
    "rates.csv": _list_rates,
    "rates.xlsx": lambda size, round_number: _list_rates(size, round_number + 1),
    "cdrs.jsonl": _list_cdrs,
}


def write_input_file(path: Path, size: int, round_number: int) -> None:
    """Write one of the `INPUT_FILES` for a provider with `size` users."""
    lines = INPUT_FILES[path.name](size, round_number)
    if path.suffix != ".xlsx":
        with path.open("w") as file:
            file.writelines(f"{line}\n" for line in lines)
        return
    with xlsxwriter.Workbook(path, {"constant_memory": True, "strings_to_numbers": True}) as workbook:
        sheet = workbook.add_worksheet()
        for index, line in enumerate(lines):
            sheet.write_row(index, 0, line.split(","))
