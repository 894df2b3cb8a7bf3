"""A URL that asks for TLS never gets a connection in clear text."""

import pytest

from proxy.errors import SipherdError
from tests.support.streams.pki import certificate
from workers.storage.setup import check_database

OPTIONS = {
    "mariadb": [
        "ssl_ca={ca}",
        "ssl_capath={ca.parent}",
        "ssl_cert={ca}&ssl_key={key}",
        "ssl_mode=required",
        "ssl_ca={ca}&ssl_mode=REQUIRED",
        "ssl_mode=VERIFY_CA",
        "ssl_mode=VERIFY_IDENTITY",
    ],
    "postgresql": ["sslrootcert={ca}", "sslcert={ca}&sslkey={key}", "sslmode=require"],
}
OPTIONAL = {"mariadb": "ssl_mode=PREFERRED&ssl_ca={ca}", "postgresql": "sslmode=prefer&sslrootcert={ca}"}


@pytest.mark.parametrize("kind", OPTIONS)
def test_server_without_tls_is_rejected(kind, url, tmp_path):
    ca, key = certificate(tmp_path, "localhost")
    for options in OPTIONS[kind]:
        with pytest.raises(SipherdError, match=r"(SSL|TLS) (is|was) required"):
            check_database(f"{url}?{options.format(ca=ca, key=key)}")
    assert check_database(f"{url}?{OPTIONAL[kind].format(ca=ca)}") == check_database(url)
