"""The fast way to parse a user's settings agrees with the thorough one, and shares nothing that a policy can change."""

from __future__ import annotations

import pytest
from pydantic import BaseModel, Field, PrivateAttr

from proxy.features.auth.user_settings import SettingsSchema


class Frozen(BaseModel, frozen=True):
    channels: int = 2
    barred: tuple[str, ...] = ()


class Mutable(BaseModel):
    channels: int = 2


class WithList(Frozen, frozen=True):
    numbers: list[str] = []


class WithFactory(Frozen, frozen=True):
    name: str = Field(default_factory=str)


class WithPrivateAttribute(Frozen, frozen=True):
    _note: str = PrivateAttr("")


@pytest.mark.parametrize("model", [Frozen, Mutable, WithList, WithFactory, WithPrivateAttribute])
@pytest.mark.parametrize(("inherited", "channels"), [("", 2), ('{"channels":5}', 5)])
def test_only_immutable_settings_are_shared(model, inherited, channels):
    schema = SettingsSchema(model)
    schema.load_if_valid("", '{"channels":9}')  # of another tenant
    settings = schema.load_if_valid("", inherited)
    assert (settings.channels, settings is schema.load_if_valid("", inherited)) == (channels, model is Frozen)


@pytest.mark.parametrize(
    "stored",
    ["", "{}", '{"channels":5,"barred":["x"]}', '{"channels":"x"}', '{"channels":null}', '{"old":1}', "[]", "{"],
)
def test_fast_parsing_succeeds_exactly_if_there_is_no_problem(stored):
    schema = SettingsSchema(Frozen)
    loaded = schema.load(stored)
    assert schema.load_if_valid(stored) == (None if loaded.problems else loaded.settings)
