"""The wildcard through which `[registrar] any_domain` reaches the registrar's `Domains`."""

from typing import Final

# Among the machine's host names, it stands for every host that is not local. No URI has this host.
ANY_HOST: Final = b"*"
