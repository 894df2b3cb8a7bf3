"""Converts certificates and TLS options: Kamailio's tls.cfg and the domains of `tls_mgm`."""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING

from sipherd.converter.script.reading import normalize_bool_or_hex_setting, read_script_text
from sipherd.converter.tables.mappings import SEVERITY_SECURITY

if TYPE_CHECKING:
    from sipherd.converter.settings.builder import SettingsBuilder

_HINT_FOR_CLIENT_CERTIFICATES = "check request.certificate_names in the policy, and set [tls] client_ca"


def convert_certificate(builder: SettingsBuilder, name: str, value: str) -> None:
    """Convert a Kamailio or OpenSIPS parameter that names a certificate, key or CA file to the
    corresponding `[tls]` setting. If the file is missing or the setting already names another file,
    ask the user to decide in the conversion report.
    """
    path, key = _split_domain(value)[1], builder.current_toml_setting_name.split()[1]
    switches = "tls_verify_client", "tls_require_client_certificate", "tls_require_certificate"
    if name == "tls_certificate" and "0" not in map(builder.script_setting_values.get, switches):
        text = f"OpenSIPS 1.x may require client certificates: {_HINT_FOR_CLIENT_CERTIFICATES}"
        builder.report_setting_needs_review(text, SEVERITY_SECURITY)
    if not (file := builder.find_file(path)):
        builder.report_setting_needs_review(f"{path} was not found: set it in [tls]")
    elif builder.get_setting("tls", key) in (None, str(file)):
        builder.set_setting(builder.current_toml_setting_name, str(file), name)
    else:
        builder.report_setting_needs_review(f"add {path} to [tls] {key if key == 'server_ca' else 'more'}")


def convert_ca_list(builder: SettingsBuilder, name: str, value: str) -> None:
    """Convert the CA file of a TLS client domain, which verifies servers, to a `[tls]` setting. The
    CA file of a server domain only verifies clients, and is recorded as having no effect.
    """
    if _split_domain(value)[0] in ("", *_list_domains(builder, "client")):
        convert_certificate(builder, name, value)
    else:
        builder.report_setting_has_no_effect("a required client certificate is reported")


def convert_tls_cfg(builder: SettingsBuilder, name: str, value: str) -> None:
    """Convert the options in Kamailio's tls.cfg, under names such as `tls.server_method`."""
    path = builder.find_file(value)
    if path is None:
        builder.report_setting_needs_review(f"{Path(value).name} was not found: set [tls] yourself")
        return
    sections = re.findall(r"(?ms)^\s*\[\s*(.*?)\s*\](.*?)(?=^\s*\[|\Z)", read_script_text(path))
    if not any(title.lower().startswith(("s", "c")) for title, _ in sections):
        builder.report_setting_needs_review(f"{path.name} has no TLS domains: set [tls] yourself")
    verifies = {"default": False}
    # The first certificate becomes the default one.
    sections.sort(key=lambda item: (item[0][:1].lower() != "s", not item[0].endswith("default")))
    for title, text in sections:
        side = "server" if title[:1].lower() == "s" else "client"
        options = _parse_options(builder, path.name, text)
        if side == "client":
            switches = map(options.get, ("verify_certificate", "require_certificate"))
            verifies[title.partition(":")[2].strip()] = not {*switches} <= {None, "0"}
        for key, option in options.items():
            builder.convert_setting(f"tls.{side}_{key}", option)
    _set_server_verification(builder, name, {*verifies.values()})


def _parse_options(builder: SettingsBuilder, file: str, section: str) -> dict[str, str]:
    """Return the options in a section of tls.cfg, and report the lines that are no option."""
    options = {}
    for line in re.findall(r"(?m)^\s*([^#\s].*)", section):
        if match := re.fullmatch(r"""(\w+)\s*=\s*("[^"]+"|'[^']+'|[^"'\s#]+)\s*(?:#.*)?""", line):
            options[match[1].lower()] = normalize_bool_or_hex_setting(match[2].strip("\"'"))
        else:
            builder.report_setting_needs_review(f"{file}: not an option: {line}", SEVERITY_SECURITY)
    return options


def convert_tls_domains(builder: SettingsBuilder, name: str, value: str) -> None:
    """Convert `verify_cert` and `require_cert` of the `tls_mgm` domains. Both are on by default."""
    verify, require = (
        dict(map(_split_domain, builder.script.parameter_values(f"tls_mgm.{option}_cert")))
        for option in ("verify", "require")
    )
    is_server = builder.get_setting("listen", "tls") or builder.get_setting("listen", "wss")
    for domain in _list_domains(builder, "server") or [""]:
        if is_server and "0" not in (verify.get(domain), require.get(domain)):
            prefix = f"[{domain}] " * bool(domain)
            builder.report_setting_needs_review(
                f"{prefix}tls_mgm.require_cert: {_HINT_FOR_CLIENT_CERTIFICATES}", SEVERITY_SECURITY
            )
    verifies = {verify.get(domain) != "0" for domain in _list_domains(builder, "client") or [""]}
    _set_server_verification(builder, "tls_mgm.verify_cert", verifies)


def _set_server_verification(builder: SettingsBuilder, name: str, verifies: set[bool]) -> None:
    builder.set_setting("[tls] verify_servers", any(verifies), name)
    if len(verifies) > 1:
        builder.report_setting_needs_review("[tls] verify_servers applies to all servers, not only to some")


def _list_domains(builder: SettingsBuilder, client_or_server: str) -> list[str]:
    return [value.partition("=")[0] for value in builder.script.parameter_values(f"tls_mgm.{client_or_server}_domain")]


def _split_domain(value: str) -> tuple[str, str]:
    """Split `[domain]value`; the domain is "" if there is none."""
    domain, _, rest = value[1:].partition("]") if value.startswith("[") else ("", "", value)
    return domain, normalize_bool_or_hex_setting(rest.strip())
