"""Decides what SQL leaves in its connection. A false match costs a connection, but a miss gives wrong results."""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final, NamedTuple

_QUOTED_OR_COMMENT: Final = re.compile(
    r"""(?P<string> '[^']*+'? ) | "[^"]*+"? | `[^`]*+`? | (?<![\w$]) (?P<tag> \$\w*+\$ ) .*? ((?P=tag)|\Z)
    | (?P<comment> --(?![\d(@])[^\r\n]*+ | /\*(?!m?!) ((?!/\*|\*/).)*+ \*/ ) | (--|/\*|\#(?![>-])) .*""",
    re.VERBOSE | re.DOTALL,
)
"""The last branch takes the rest after what databases read differently: nested comments, `/*!`, `#` and `1--1`."""

_NAME: Final = re.compile(r"'\w+'")
_INSERT: Final = re.compile(r"\binsert\b")
_OUTLASTS_RESET: Final = re.compile(r"\b(prepare|listen|load)\b")
_CUSTOM_SETTING: Final = re.compile(
    r"""\b(re)?set \s+ ((local|session)\s+)? [\w"$%]++ \s*\. | \bset_config"? \s*\( (?! \s*'\w+'\s*, )
    | (\A|;|\*/) \s* (do|call|execute)\b""",
    re.VERBOSE,
)
"""The name of a custom setting has a dot."""

_STATEMENT: Final = re.compile(
    r"""(\A|;) (?! [\s(]* (select|insert|update|delete|with|show|savepoint|release|rollback|\Z) )
    | \binto \s+ ((local|global)\s+)? (temp|temporary|pg_temp)\b | \bpg_settings\b | := | \binto \s+ @""",
    re.VERBOSE,
)
_CALL: Final = re.compile(r'(?:\binto\s+|\bas\s+|::)[\w."]+|(?<![\w."])([\w."]++)\s*\(')
_COLUMN_LIST: Final = re.compile(
    r"""\b\w++ \s*\( [\w\s,"]*+ \) (?= \s*as \s* ((not\s+)?materialized\s*)? \( \s* (select|values)\b )
    | (?<=\)) \s*\w++ \s*\( [\w\s,"]++ \)""",
    re.VERBOSE,
)
"""`WITH totals(amount) AS (...)` and `(VALUES ...) totals(amount)` only look like calls."""

_DISTINCT_ON: Final = re.compile(r"\bdistinct\s+on\b")
_HARMLESS: Final = re.compile(
    r"""select|from|join|on|using|where|and|or|not|in|any|all|exists|as|by|having|values|set|conflict|returning|distinct
    |union|intersect|except|when|then|else|i?like|between|over|filter|group|lateral|array|row|cast|extract|coalesce
    |limit|offset|zone|rollup|cube|sets|grouping|varying|case|materialized
    |nullif|greatest|least|count|sum|avg|min|max|(array|string|jsonb?)_agg|bool_(and|or)|row_number|(dense_)?rank|lag|lead
    |now|(clock|statement)_timestamp|date(_trunc|_part)?|upper|lower|length|concat|[lr]?trim|substr(ing)?|replace|md5
    |left|right|abs|round|floor|ceil(ing)?|mod|power|random|gen_random_uuid|unnest|generate_series|unaccent|sign|pi
    |sqrt|exp|ln|log|a?(sin|cos|tan2?)|cot|degrees|radians|(stddev|var|covar)_(pop|samp)|corr|regr_\w+|bit_(and|x?or)
    |(first|last|nth)_value|ntile|percent_rank|cume_dist|percentile_(cont|disc)|ascii|chr|[lr]pad|repeat|reverse|strpos
    |instr|split_part|concat_ws|regexp_(replace|match)|encode|digest|sha\d+|((strict_)?word_)?similarity|setweight|age
    |ts_(headline|rank_cd)|array_(length|position|append|remove)|cardinality|akeys|avals|isempty|(lower|upper)_in[cf]
    |jsonb?_(array|object|build_array|array_length|array_elements|typeof)|make_interval|host|st_[a-z0-9]+
    |jsonb?_(build_object|extract|set|type)|to_(char|jsonb?|tsvector)|(plain|phrase|websearch_)?to_tsquery|ts_rank|version
    |current_(setting|schema|database)|pg_(backend_pid|sleep|notify|(try_)?advisory_xact_lock)""",
    re.VERBOSE,
)
"""Keywords, and functions of the database and PostGIS. Any other function may run `SET`."""


class Builtins(NamedTuple):
    """The names of PostgreSQL's own functions, and of the extensions' functions whose state a reset clears."""

    volatile: frozenset[str] = frozenset()
    non_volatile: frozenset[str] = frozenset()


class Effects(NamedTuple):
    inserts: bool
    leaves_state: bool = False
    outlasts_reset: bool = False
    may_define_setting: bool = False
    """PostgreSQL cannot list a session's custom settings, so this is true for any code that the SQL does not show."""


@lru_cache(maxsize=32)  # few, because a bulk insert can be large
def effects_of(sql: str, builtins: Builtins) -> Effects:
    code = sql.lower()
    if "\\'" not in code and '\\"' not in code:  # whether such a quote ends a string depends on the database
        code = _QUOTED_OR_COMMENT.sub(_without_text, code)
    inserts = bool(_INSERT.search(code))
    calls = code if _DISTINCT_ON.search(code) else _COLUMN_LIST.sub(" ", code)  # a call may follow `DISTINCT ON (a)`
    names = {name.removeprefix("pg_catalog.") for name in _CALL.findall(calls) if name}
    stateful = {name.replace('"', "") for name in names if not _HARMLESS.fullmatch(name)} - builtins.non_volatile
    if not stateful and not _STATEMENT.search(code):
        return Effects(inserts)
    return Effects(
        inserts,
        leaves_state=True,
        outlasts_reset=bool(_OUTLASTS_RESET.search(sql.lower())),  # `DO` can have its code in a string
        may_define_setting=bool(stateful - builtins.volatile - {"set_config"} or _CUSTOM_SETTING.search(code)),
    )


def _without_text(token: re.Match[str]) -> str:
    """Remove a comment, and empty a string unless it may name a built-in setting."""
    if token["comment"]:
        return " "
    return "''" if token["string"] and not _NAME.fullmatch(token[0]) else token[0]
