"""The `[media]` section: the media relays (rtpengine) that calls can be anchored on."""

from typing import Annotated, Final, Literal

from pydantic import BeforeValidator, Field, StrictStr

from workers.settings.declaration import LIVE, Takes
from workers.settings.value_types import Section, parse_endpoint

NG_PORT: Final = 2223
OPENSIPS_PORT: Final = 22222  # the port that OpenSIPS assumes if none is given
HEAVIEST: Final = 1_000
ENGINES: Final = 64
IN_SET: Final = " == "  # separates the set number from the relay's address
LARGEST_SET: Final = 2**31 - 1


def checked_engine(value: object, port: int = NG_PORT) -> object:
    """Normalize a media relay entry in OpenSIPS syntax: "1 == udp:192.0.2.7:2223=2".

    The set number and the weight are optional. `port` is the default port.
    """
    if not isinstance(value, str):
        return value
    number, is_in_set, described = value.rpartition("==")
    if is_in_set and not (number.strip().isdecimal() and int(number) <= LARGEST_SET):
        raise ValueError(f"has a set ID outside 0 to {LARGEST_SET}")
    address, has_weight, weight = described.strip().removeprefix("udp:").partition("=")
    if has_weight and not (weight.strip().isdecimal() and 0 < int(weight) <= HEAVIEST):
        raise ValueError(f"has a weight outside 1 to {HEAVIEST}")
    endpoint = parse_endpoint(address.strip(), port)
    engine = f"{endpoint}={int(weight)}" if has_weight else str(endpoint)
    return f"{int(number)}{IN_SET}{engine}" if is_in_set and int(number) else engine


EngineAddress = Annotated[
    StrictStr, BeforeValidator(lambda value: checked_engine(value)), Takes("address")
]


class MediaSettings(Section):
    """Media relays (rtpengine); see docs/media.md."""

    rtpengine: Annotated[
        tuple[EngineAddress, ...],
        Field(max_length=ENGINES, examples=[["192.0.2.7:2223", "192.0.2.8:2223=2"]]),
        LIVE,
    ] = ()
    """Control (ng) addresses of the rtpengine instances for calls whose media the policy anchors.
    The suffix `=2` sets weight 2; the prefix `1 ==` puts an instance into set 1.
    """

    music: Annotated[StrictStr, Field(examples=["/var/lib/rtpengine/waiting.wav"]), LIVE] = ""
    """Music on hold for parked calls: a file on each rtpengine host, in any format that ffmpeg
    reads.
    """

    table: Annotated[Literal["", "rtpengine"], LIVE] = ""
    """Load additional rtpengine instances from this database table."""
