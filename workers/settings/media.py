"""The `[media]` section: the media relays (rtpengine) that calls can be anchored on."""

from typing import Annotated, Final, Literal, Self

from pydantic import BeforeValidator, Field, StrictBool, StrictInt, StrictStr, model_validator

from workers.settings.declaration import RELOADABLE, SettingUnitAnnotation
from workers.settings.host_values import expand_variables
from workers.settings.value_types import SettingsSection, WholeSeconds, parse_remote_endpoint

DEFAULT_RTPENGINE_NG_PORT: Final = 2223
OPENSIPS_DEFAULT_RTPENGINE_PORT: Final = 22222  # the port that OpenSIPS assumes if none is given
_MAX_RELAY_WEIGHT: Final = 1_000
MAX_MEDIA_RELAYS: Final = 64
RELAY_SET_SEPARATOR: Final = " == "  # separates the set number from the relay's address
_MAX_RELAY_SET_ID: Final = 2**31 - 1


def normalize_relay_address(value: object, port: int = DEFAULT_RTPENGINE_NG_PORT) -> object:
    """Validate a media relay entry in OpenSIPS syntax and return its normalized form.

    The syntax is "SET == udp:ADDRESS:PORT=WEIGHT", such as "1 == udp:192.0.2.7:2223=2". The relay
    set number and the weight are optional. `port` is the default port.
    """
    if not isinstance(value, str):
        return value
    set_id, has_set_id, spec = value.rpartition("==")
    if has_set_id and not (set_id.strip().isdecimal() and int(set_id) <= _MAX_RELAY_SET_ID):
        raise ValueError(f"has a set ID outside 0 to {_MAX_RELAY_SET_ID}")
    address, has_weight, weight = spec.strip().removeprefix("udp:").partition("=")
    if has_weight and not (weight.strip().isdecimal() and 0 < int(weight) <= _MAX_RELAY_WEIGHT):
        raise ValueError(f"has a weight outside 1 to {_MAX_RELAY_WEIGHT}")
    endpoint = parse_remote_endpoint(address.strip(), port)
    relay = f"{endpoint}={int(weight)}" if has_weight else str(endpoint)
    return f"{int(set_id)}{RELAY_SET_SEPARATOR}{relay}" if has_set_id and int(set_id) else relay


MediaRelayAddress = Annotated[
    StrictStr,
    BeforeValidator(lambda value: normalize_relay_address(expand_variables(value))),
    SettingUnitAnnotation("address"),
]


class MediaSettings(SettingsSection):
    """Media relays (rtpengine); see docs/media.md."""

    rtpengine: Annotated[
        tuple[MediaRelayAddress, ...],
        Field(max_length=MAX_MEDIA_RELAYS, examples=[["192.0.2.7:2223", "192.0.2.8:2223=2"]]),
        RELOADABLE,
    ] = ()
    """Control (ng) addresses of the rtpengine instances for calls whose media the policy anchors.
    The suffix `=2` sets weight 2; the prefix `1 ==` puts an instance into set 1.
    """

    when_unavailable: Annotated[Literal["reject", "bypass"], RELOADABLE] = "reject"
    """What happens to a new call that no rtpengine accepts: `reject` responds with 500, and
    `bypass` forwards it with its SDP unchanged, so that the media flows directly. An emergency call
    is always forwarded.
    """

    move_calls: Annotated[StrictBool, RELOADABLE] = True
    """Move established calls to another rtpengine, with re-INVITEs, when theirs fails or loses their session.
    If false, such calls are only marked in their CDRs, and a party whose RTP has moved gets no re-INVITE either.
    """
    move_timeout: Annotated[WholeSeconds, Field(ge=1, le=86_400), RELOADABLE] = 60
    """End a call whose session is known to be lost if it cannot be moved within this time. Emergency calls are
    never ended.
    """
    move_rate: Annotated[StrictInt, Field(ge=1, le=100_000), RELOADABLE] = 400
    """The most calls per second of one gateway that are moved. Each costs the gateway one re-INVITE."""
    handover: Annotated[StrictBool, RELOADABLE] = False
    """Let rtpengine follow a party whose RTP comes from a new address (`media-handover`), as after NAT rebinding.
    Anyone who sends RTP to a call's port can then take its audio over.
    """
    strict_source: Annotated[StrictBool, RELOADABLE] = True
    """Let rtpengine drop RTP from any address but the one that it has learned for a party (`strict-source`), so that
    others cannot inject audio. A party whose RTP moves to a new address gets a re-INVITE. With `handover`, the default
    is false.
    """
    private_links: Annotated[StrictBool, RELOADABLE] = False
    """Let two rtpengines exchange the audio of a transferred call by their local addresses instead of their advertised
    ones. Set it if they are in one network behind 1:1 NAT without hairpinning. One rtpengine needs no setting.
    """
    music: Annotated[StrictStr, Field(examples=["/var/lib/rtpengine/waiting.wav"]), RELOADABLE] = ""
    """Music on hold for parked calls: a file on each rtpengine host, in any format that ffmpeg reads."""

    table: Annotated[Literal["", "rtpengine"], RELOADABLE] = ""
    """Load additional rtpengine instances from this database table."""

    @model_validator(mode="after")
    def _reject_strict_source_with_handover(self) -> Self:
        if self.handover and "strict_source" not in self.model_fields_set:
            vars(self)["strict_source"] = False  # the model is frozen
        if self.strict_source and self.handover:
            raise ValueError("cannot have both strict_source and handover, which accepts RTP from any address")
        return self
