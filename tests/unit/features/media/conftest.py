"""Switches the offer/answer checker on for every test in this directory."""

from tests.support.media.fixtures import checked_sdp, unchecked_sdp  # noqa: F401
