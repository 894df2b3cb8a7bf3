import sys
from urllib.parse import unquote

import pytest
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy import make_url

from proxy.errors import ConfigError
from workers.settings import optional_packages
from workers.settings.database_url import parse_database_url, resolve_secret
from workers.settings.file import load_config


def test_sqlite_paths_are_relative_to_config_directory(tmp_path):
    assert parse_database_url("sqlite:///a/../var/x.db", tmp_path) == f"sqlite:///{tmp_path}/var/x.db"
    assert parse_database_url("sqlite:////abs/x.db", tmp_path) == "sqlite:////abs/x.db"
    assert parse_database_url("mysql://u:p@h/db", tmp_path) == "mysql+mysqldb://u:p@h/db"
    assert parse_database_url("mariadb://u@h/db", tmp_path) == "mysql+mysqldb://u@h/db"
    assert parse_database_url("postgres://u@h/db", tmp_path) == "postgresql+psycopg://u@h/db"


@pytest.mark.parametrize(
    "url",
    [
        "postgresql://",
        "postgresql://u:p%40@h",
        "postgresql://h:5433/db?user=me@server&password=a+b",
        "postgresql://u@a:1,b,[2001:db8::1]:3/db?target_session_attrs=read-write",
        "postgresql://[2001:db8::1],b/db",
        "postgresql://[2001:db8::1]/db",
        "postgresql://%2Frun%2Fpostgresql:5433/db",
        "postgresql://u@/db?host=/run/postgresql&port=5433",
        "postgresql://u@:5433/db",
        "postgresql://a:7/db?host=b",
        "postgresql:///db?host=a,b&port=1,2&options=-c%20search_path%3Dsip",
        "postgresql://h/db?ssl=true",
        "postgresql://?service=sip",
    ],
)
def test_postgresql_url_means_the_same_as_for_libpq(tmp_path, url):
    parsed = make_url(parse_database_url(url, tmp_path))
    _, connect_args = parsed.get_dialect()().create_connect_args(parsed)

    def significant(options):
        return {name: str(value) for name, value in options.items() if str(value).strip(",")}

    assert significant(connect_args) == significant(conninfo_to_dict(url))


def test_certificate_paths_are_relative_to_config_directory(tmp_path):
    url = "postgresql://h/db?sslrootcert=ca.pem&sslkey=/etc/key&sslcert=a%20b/c.pem"
    assert make_url(parse_database_url(url, tmp_path)).query == {
        "sslrootcert": f"{tmp_path}/ca.pem",
        "sslkey": "/etc/key",
        "sslcert": f"{tmp_path}/a b/c.pem",
    }
    assert parse_database_url("postgres://h/db?sslrootcert=system", tmp_path).endswith("=system")
    url = parse_database_url("mysql://u:p@h/db?charset=latin1&ssl_ca=ca.pem", tmp_path)
    assert make_url(url).query == {"charset": "latin1", "ssl_ca": f"{tmp_path}/ca.pem"}


def test_url_may_come_from_file_or_environment(tmp_path, monkeypatch):
    (tmp_path / "secret").write_text("mysql://u:p@h/db\n")
    monkeypatch.setenv("SIPHERD_DB", "mysql://u:p@h/db\n")
    for reference in ("file:secret", "env:SIPHERD_DB"):
        assert resolve_secret(reference, tmp_path) == "mysql://u:p@h/db"
        assert parse_database_url(reference, tmp_path) == "mysql+mysqldb://u:p@h/db"
    (tmp_path / "secret").write_text("Zürich", encoding="latin-1")
    with pytest.raises(ValueError, match="secret, which cannot be read"):
        resolve_secret("file:secret", tmp_path)


@pytest.mark.parametrize(
    ("url", "package", "extra"), [("mysql://u@h/db", "mysqlclient", "mysql"), ("redis://h", "redis", "redis")]
)
def test_missing_driver_error_says_how_to_install_it(tmp_path, monkeypatch, url, package, extra):
    monkeypatch.setattr(optional_packages, "find_spec", lambda name: None)
    command = rf"package {package}: {sys.executable} -m pip install 'sipherd\[{extra}\]'"
    with pytest.raises(ValueError, match=command):
        parse_database_url(url, tmp_path)
    assert parse_database_url("sqlite:///x.db", tmp_path) == f"sqlite:///{tmp_path}/x.db"


@pytest.mark.parametrize(
    "url",
    [
        "",
        "oracle://u:s3cret@h/db",
        "postgresql://u:s3cret@h:x/db",
        "mysql://u:s3cret@h",
        "mysql://u:s3cret@h/",
        "mysql://u:s3cret@h/%2F",
        "mysql://",
        "sqlite://",
        "sqlite:///",
        "sqlite:///:memory:",
        "file:no/such/s3cret-file",
        "env:NO_SUCH_VARIABLE",
    ],
)
def test_invalid_url_error_hides_password(tmp_path, url):
    file = tmp_path / "s.toml"
    file.write_text(f'[storage]\nurls = ["{url}"]\n')
    with pytest.raises(ConfigError) as caught:
        load_config(file)
    for error in caught.value.errors:
        assert "[storage] urls" in error
        assert "s3cret@" not in error


def test_redis_url_stores_registrations_only(tmp_path):
    file = tmp_path / "s.toml"
    url = "redis://:p%40ss@h:6380/2?socket_timeout=1.5"
    file.write_text(f'[storage]\nurls = ["{url}"]\n')
    storage = load_config(file).storage
    assert storage.mode == "full-sharing-cachedb-cluster"
    assert (storage.urls, storage.sql_urls) == ((url,), ())
    assert parse_database_url("rediss://h?ssl_keyfile=/a@b", tmp_path) == "rediss://h?ssl_keyfile=%2Fa%40b"
    assert parse_database_url(" REDIS://h/0 ", tmp_path) == "redis://h/0"
    assert parse_database_url("rediss://h?ssl_ca_certs=ca.pem", tmp_path) == (
        f"rediss://h?ssl_ca_certs={str(tmp_path).replace('/', '%2F')}%2Fca.pem"
    )


@pytest.mark.parametrize("password", ["a#b", "a?b", "a/b", "a%40b"])
def test_sql_password_may_contain_url_delimiters(tmp_path, password):
    url = make_url(parse_database_url(f"mysql://u@x:{password}@h:7/db?a=b@c", tmp_path))
    assert (url.username, url.password, url.host) == ("u@x", unquote(password), "h")


@pytest.mark.parametrize(
    ("url", "explanation"),
    [
        ("mysql://u:s3@cret@h/db", "has an @ in its password: write %40"),
        ("mysql://u:s3/cret@h", 'must name a host and a database: "mysql://user:'),
        ("postgres://u:s3cret/db", "has an invalid host or port"),
        ("postgres://u:s3@cret@h/db", "has an @ in its password"),
        ("postgres://a:1,b:70000/db", "has an invalid host or port"),
        ("postgres:///db?host=a,b,c&port=1,2", "one port for all hosts, or one for each"),
        ("mysql://u:s3cret@/db", "must name a host and a database"),
        ("env:NO_SUCH_VARIABLE", "variable NO_SUCH_VARIABLE, which is not set"),
        ("mysql://u:s3cret/db", "must name a host and a database"),
        ("redis://:s3?cret@h/0", "in its password: write %3F"),
    ],
)
def test_malformed_credentials_are_explained(tmp_path, url, explanation):
    with pytest.raises(ValueError, match=explanation):
        parse_database_url(url, tmp_path)
