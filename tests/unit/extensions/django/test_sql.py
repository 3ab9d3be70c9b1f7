"""What a statement leaves in its connection."""

import pytest

from dbgrains.extensions.django.sql import Builtins, effects_of

BUILTINS = Builtins(volatile=frozenset({"nextval", "set_config", "random"}), non_volatile=frozenset({"trunc"}))


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT TRUNC(random()), pg_catalog.trunc(1.5)",
        'SELECT "trunc"(1.5)',
        "/* the report's rows; see list() */ SELECT 1",
        "-- the report's rows\nSELECT 1; -- see list()",
        "SELECT 'it''s paid (in full); thanks'",
        "WITH x(a) AS (SELECT 1) SELECT a FROM x, (VALUES (1)) v(b), generate_series(1, 2) g(i)",
        "SELECT a::character varying(3), now() AT TIME ZONE (%s) FROM t GROUP BY ROLLUP(a) LIMIT (1)",
        "UPDATE customer SET address.city = 'Oslo'",
    ],
)
def test_leaves_no_state(sql):
    assert not any(effects_of(sql, BUILTINS))


@pytest.mark.parametrize(
    "sql",
    [
        "/* tenant */ SET search_path = north",
        "SET LOCAL statement_timeout = '1.5s'",
        "SELECT set_config('TimeZone', %s, false)",
        "SELECT nextval('north.ids')",
        "/*!40101 SET NAMES utf8 */",
    ],
)
def test_leaves_state_that_a_reset_clears(sql):
    effects = effects_of(sql, BUILTINS)

    assert effects.leaves_state
    assert not effects.may_define_setting


@pytest.mark.parametrize(
    "sql",
    [
        "SET app.tenant = 1",
        'SET /* for now */ LOCAL "app.tenant" TO 1',
        "RESET app.tenant",
        "SELECT DISTINCT ON (a) enter(a) FROM t",
        "SELECT * FROM enter(1) AS (a int)",
        "SELECT pg_catalog.set_config('app.tenant', %s, true)",
        "SELECT set_config(%s, %s, true)",
        'SELECT "set_config"(%s, %s, true)',
        "SELECT set_config('app' || '.tenant', %s, true)",
        "DO 'BEGIN PERFORM enter(); END'",
        "SELECT north.trunc(1)",
        "SELECT enter /* a tenant */ (1)",
        "SELECT '--', enter()",
        "SELECT '/*', enter(), '*/'",
        'SELECT 1 AS "it\'s", enter()',
        "SELECT $a$ -- $$ ' $a$, enter()",
        r"SELECT E'\' --', enter()",
        "SELECT /* a /* b */ it's */ enter()",
        "SELECT 1--1, enter()",
        "SELECT 1 # it's\n, enter()",
    ],
)
def test_may_define_a_custom_setting(sql):
    effects = effects_of(sql, BUILTINS)

    assert effects.leaves_state
    assert effects.may_define_setting
