"""Decides whether SQL leaves state in its connection. After a false match, a turn only keeps its connection longer."""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final

_STATEMENT: Final = re.compile(
    r"""(\A|;) (?! [\s(]* (select|insert|update|delete|with|show|savepoint|release|rollback|\Z) )
    | \binto \s+ ((local|global)\s+)? (temp|temporary|pg_temp)\b | \bpg_settings\b | := | \binto \s+ @""",
    re.VERBOSE,
)
_CALL: Final = re.compile(r'(?:\binto\s+|\bas\s+|::)[\w."]+|(?<![\w."])([\w."]++)\s*\(')
_HARMLESS: Final = re.compile(
    r"""select|from|join|on|using|where|and|or|not|in|any|all|exists|as|by|having|values|set|conflict|returning|distinct
    |union|intersect|except|when|then|else|i?like|between|over|filter|group|lateral|array|row|cast|extract|coalesce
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


@lru_cache(maxsize=32)  # few, because a bulk insert can be large
def leaves_state(sql: str) -> bool:
    """`sql` is in lower case."""
    return bool(_STATEMENT.search(sql)) or any(name and not _HARMLESS.fullmatch(name) for name in _CALL.findall(sql))
