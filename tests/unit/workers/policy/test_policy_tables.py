"""Finding the SQL tables of a policy, and the warnings about tables that are not replicated."""

from __future__ import annotations

import pytest

from proxy.storage.provisioned import DEFAULT_REPLICATED_TABLES, group_replicated_tables
from workers.policy.policy_code import compile_policy
from workers.policy.policy_tables import find_policy_tables, unreplicated_table_warnings
from workers.settings.sections import Config
from workers.settings.value_types import Endpoint

POLICY = '''
GLOBAL = """SELECT a
            FROM rates"""
FOR_A_TASK = "SELECT a FROM elsewhere"

async def route(request):
    """Select a carrier from memory."""
    await request.sql_query({})
'''


def compile_with(tmp_path, argument):
    (tmp_path / "routing.py").write_text(POLICY.format(argument))
    return compile_policy(tmp_path / "routing.py")


def config_with(*tables):
    config = Config()
    cluster = config.cluster.model_copy(update={"provisioned": tables, "bind": Endpoint("127.0.0.1", 5555)})
    return config.model_copy(update={"cluster": cluster})


@pytest.mark.parametrize(
    ("argument", "read", "written"),
    [
        ("GLOBAL", "rates", ""),
        ("b'select a from t, u'", "t", ""),
        ("'SELECT a FROM `customers` c LEFT JOIN Plans p ON 1 WHERE a IN (SELECT b FROM x)'", "Plans customers x", ""),
        ("'INSERT INTO log (a) SELECT a FROM t ON DUPLICATE KEY UPDATE a = 1'", "t", "log"),
        ("'UPDATE credit SET a = 1'", "", "credit"),
        ("'DELETE  FROM vouchers'", "", "vouchers"),
        ("'WITH recent(a) AS (SELECT a FROM t) SELECT * FROM recent FOR UPDATE'", "t", ""),
        ("\"SELECT EXTRACT(hour FROM at), 'from nowhere' FROM t WHERE a IS DISTINCT FROM b -- from c\"", "t", ""),
        ("'SELECT 1 FROM DUAL JOIN json_each(:a) JOIN other.t JOIN `other`.`u`'", "", ""),
        ("f'SELECT a FROM rates_{request}'", "", ""),
        ("'SELECT a FROM rates{}'.format(request)", "", ""),
    ],
)
def test_tables_are_found_and_nothing_else(tmp_path, argument, read, written):
    tables = find_policy_tables(compile_with(tmp_path, argument))
    assert (sorted(tables.read), sorted(tables.written)) == (read.split(), written.split())


@pytest.mark.parametrize(
    ("setting", "main", "added"),
    [
        ((), (), ()),
        (DEFAULT_REPLICATED_TABLES, DEFAULT_REPLICATED_TABLES, ("dialplan",)),
        (("+rates", "plans", "+subscriber"), DEFAULT_REPLICATED_TABLES, ("dialplan", "plans", "rates")),
        (("subscriber", "rates"), ("subscriber", "rates"), ()),
        ((*DEFAULT_REPLICATED_TABLES, "dialplan"), (*DEFAULT_REPLICATED_TABLES, "dialplan"), ()),
    ],
)
def test_settings_of_older_versions_keep_their_main_group(setting, main, added):
    own_tables = ("sipherd_tenants",), ("sipherd_rate_decks", "sipherd_gateways")
    assert group_replicated_tables(setting) == (main, added, *(names if main else () for names in own_tables))


@pytest.mark.parametrize(
    ("setting", "warnings"), [((), 0), (DEFAULT_REPLICATED_TABLES, 1), (("+rates",), 0), (("rates",), 0)]
)
def test_table_that_is_read_but_not_replicated_gets_a_warning(tmp_path, setting, warnings):
    policy = compile_with(tmp_path, "GLOBAL, 'INSERT INTO log SELECT * FROM location'")
    found = [*unreplicated_table_warnings(config_with(*setting), policy)]
    assert [text.endswith('add "+rates" to [cluster] provisioned') for text in found] == [True] * warnings
