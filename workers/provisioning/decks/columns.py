"""Recognises the columns of a rate deck by the words that carriers use for them."""

from __future__ import annotations

import re
from typing import Final

from workers.provisioning.table_header import TableLayout

PREFIX_COLUMNS: Final = ("prefix", "country_code", "area_code", "exchange")
_COLUMNS: Final = (
    *PREFIX_COLUMNS,
    *("price", "previous_price", "fee", "first_increment", "increment", "effective", "effective_time", "ends"),
    *("status", "blocked", "exact", "origin", "currency", "destination"),
)
_PRICE: Final = "(buy)?rates?|prices?|pricing|costs?|charges?|tariff?s?|tarif[ae]|\\w*preise?|prix|precio|prezzo|prijs"
_INCREMENT: Final = (
    "increments?|incr?|intervals?|pulses?|rounding|(billing|bill) blocks?|buyrateincrement|\\w*takt(ung)?"
)
# The first pattern that is found in a heading decides. Among the headings of one column, the earliest pattern wins.
_PATTERNS: Final = (
    ("previous_price", rf"^(old|previous|prev|current|alter|bisheriger) ({_PRICE})( [a-z]{{3}}){{0,3}}$"),
    ("", r"\b(old|previous|prev|former|last|alte?r?|bisher\w*|retail|sell|id|iso|tech\w*|diff\w*|delta|percent)\b"),
    ("", r"\brate (center|centre|type|plan|group|table|deck|sheet|list)\b|\bprice list\b|^preisliste"),
    ("origin", r"\b(origins?|originat\w+|ani|cli|a numbers?|caller)\b"),
    ("currency", r"^(currency|curr|ccy|währung|waehrung|devise)( code)?$"),
    ("ends", r"\b(end (date|time)|(valid|effective) (to|until|till|through)|expir\w+|g[uü]e?ltig bis)\b"),
    ("effective_time", r"^effective time( gmt| utc|$)"),
    ("effective", r"\b(effective|eff date|valid from|start date|g[uü]e?ltig (ab|von)|date d effet)\b"),
    ("effective", r"^(date|datum|from|start|ab)$"),
    ("blocked", r"^(is )?(blocked|barred|forbidden|gesperrt)$"),
    ("exact", r"^exact( match)?$"),
    ("status", r"^(status|action)$|\b(code|prefix) (status|changes?)\b"),
    ("status", r"\b(status|indicator|indication)\b"),
    ("status", r"\b(changes?|increase|[äa]e?nderung)\b"),
    ("status", r"\b(comments?|remarks?|notes?|bemerkung(en)?|kommentar|hinweis)\b"),
    ("fee", r"^fee$|\b(connect(ion)?|set ?up|per call|call fee|flag ?fall|surcharge|verbindungs\w+|pro anruf)\b"),
    (
        "first_increment",
        rf"\b(initial|init|first|1st|minimum|min) ({_INCREMENT}|billing|duration|time|sec\w*|period)\b",
    ),
    ("first_increment", rf"\b({_INCREMENT}) (1|first|initial)$|^(mcd|initial|minimum|rate minimum)$|init ?block$"),
    ("increment", rf"\b({_INCREMENT})\b"),
    ("increment", r"^(billing|subsequent|next|abrechnung)( (billing|type|terms?|period|steps?|s|sec\w*))?$"),
    ("destination", r"^(destination|code|rate) name$|^(destinations?|ziel)$"),
    ("price", rf"\b(new|future|neue?r?)\b.*\b({_PRICE})\b|\b({_PRICE})\b.*\b(new|neu)\b"),
    ("price", rf"\b({_PRICE}|per min(ute)?|pro min(ute)?|ppm)\b"),
    ("price", r"^([a-z]{3}|euro|ct|cents?)( min(ute)?)$|^(usd|eur|gbp|chf|min)$"),
    ("price", r"^(inter|intra|interstate|intrastate|indeterminate|peak|off ?peak|weekend)$"),
    ("country_code", r"\bcountry (dial\w* |calling )?(code|prefix)|^(cc|l[aä]e?nde[rs]vorwahl|landeskennzahl)$"),
    ("prefix", r"^npa ?nxx\w?$|\b(full|complete) (code|prefix)"),
    ("area_code", r"\b(area|city|breakout|network) ?(code|prefix)|^(npa|ndc|(orts|orts?netz|netz)(vorwahl|kennzahl))"),
    ("exchange", r"^nxx$"),
    (
        "prefix",
        r"\b((dial)?prefix(es)?|pr[äaé]e?fixe?s?|prefijos?|prefiss[oi]|vorwahl(en)?|dial(l?ing)? ?codes?|e ?164)\b",
    ),
    ("prefix", r"\b(codes?|digits|dial ?strings?|number ranges?|numbering plan|rufnummern\w+|indicatifs?)\b"),
    ("destination", r"^(description|bezeichnung|beschreibung)$"),
    ("destination", r"^(country( name)?|land|pays)$"),
    ("destination", r"^name$"),
)
_COMPILED_PATTERNS: Final = [(column, re.compile(pattern)) for column, pattern in _PATTERNS]
_WORD_PATTERN: Final = re.compile(r"[^\W\d_]+|\d+")
_CAMEL_CASE_PATTERN: Final = re.compile(r"(?<=[a-z])(?=[A-Z])")


def split_words(heading: str) -> str:
    """Return the words and numbers of a heading in lower case, separated by single spaces."""
    return " ".join(_WORD_PATTERN.findall(_CAMEL_CASE_PATTERN.sub(" ", heading).lower()))


def _classify(heading: str) -> tuple[str, int] | None:
    words = split_words(heading)
    for rank, (column, pattern) in enumerate(_COMPILED_PATTERNS):
        if pattern.search(words):
            return (column, rank) if column else None
    return None


DECK_LAYOUT: Final = TableLayout(_COLUMNS, PREFIX_COLUMNS[:3], _classify)
