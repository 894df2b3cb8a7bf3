"""Building blocks for the policies that tests write into files."""

from typing import Final

# The opening of a policy with one handler for all requests, without the default checks. Its body follows.
EVERY_REQUEST: Final = "import sipherd\n@sipherd.on_every_request(default_checks=False)\nasync def route(request):\n"
