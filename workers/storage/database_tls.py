"""Makes TLS mandatory for a database whose URL names a CA or a client certificate.

By default, the client libraries treat these files as an offer, and connect in clear text to a server without TLS.
"""

from __future__ import annotations

import os
from typing import Any

from sqlalchemy.engine import URL

_CR_SSL_CONNECTION_ERROR = 2026


def postgresql_tls_options(url: URL) -> dict[str, str]:
    """Return the `sslmode` that the files in a URL imply, unless the operator has chosen one."""
    if "sslmode" in url.query or "PGSSLMODE" in os.environ:
        return {}
    if authority := url.query.get("sslrootcert"):
        return {"sslmode": "verify-full" if authority == "system" else "verify-ca"}
    return {"sslmode": "require"} if "sslcert" in url.query else {}


def mysql_tls_options(url: URL) -> dict[str, str]:
    """Return the `ssl_mode` that a URL states or implies; nothing if TLS is optional."""
    if mode := str(url.query.get("ssl_mode", "")).upper():
        return {} if mode in ("DISABLED", "PREFERRED") else {"ssl_mode": mode}
    if url.query.keys() & {"ssl_ca", "ssl_capath"}:
        return {"ssl_mode": "VERIFY_CA"}
    return {"ssl_mode": "REQUIRED"} if url.query.keys() & {"ssl_cert", "ssl_cipher"} else {}


def reject_unencrypted_mysql(connection: Any, _record: Any) -> None:
    """Close a new connection that has no TLS, because MariaDB's client library does not enforce `REQUIRED`."""
    with connection.cursor() as cursor:
        cursor.execute("SHOW SESSION STATUS LIKE 'Ssl_cipher'")
        is_encrypted = any(cipher for _, cipher in cursor.fetchall())
    if not is_encrypted:
        connection.close()
        raise connection.OperationalError(_CR_SSL_CONNECTION_ERROR, "TLS is required, but the server does not offer it")
