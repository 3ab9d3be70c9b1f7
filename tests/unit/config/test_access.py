"""AccessPolicy: permissions by caller name, and the error for a denied caller."""

from typing import Any

import pytest

from dbgrains.config import EVERY_KIND, AccessPolicy, Action
from dbgrains.errors import ConfigError

POLICY = AccessPolicy(
    members=["*.members.shop", "10.0.0.7"],
    callers={"web.shop": ["cart", "order"], "spiffe://shop/jobs/*": ["*"], "*.shop": ["shop.*"]},
    viewers=["dev@shop"],
    operators=["ops.shop"],
)


@pytest.mark.parametrize(
    ("who", "action", "what", "allowed"),
    [
        ("a.members.shop", Action.JOIN, "", True),
        ("a.members.shop", Action.OPERATE, "drain", True),
        ("10.0.0.7", Action.CALL, EVERY_KIND, True),
        ("members.shop", Action.JOIN, "", False),
        ("a.members.shop.evil", Action.JOIN, "", False),
        ("web.shop", Action.JOIN, "", False),
        ("web.shop", Action.CALL, "cart", True),
        ("web.shop", Action.CALL, "carts", False),
        ("web.shop", Action.CALL, "shop.price", True),
        ("web.shop", Action.CALL, EVERY_KIND, False),
        ("web.shop", Action.LOOK, "", False),
        ("WEB.shop", Action.CALL, "cart", False),
        ("spiffe://shop/jobs/a/b", Action.CALL, "anything\nelse", True),
        ("spiffe://shop/jobs", Action.CALL, "cart", False),
        ("dev@shop", Action.LOOK, "", True),
        ("dev@shop", Action.OPERATE, "drain", False),
        ("ops.shop", Action.LOOK, "", True),
        ("ops.shop", Action.OPERATE, "drain", True),
        ("ops.shop", Action.CALL, "cart", False),
        (("nobody", "web.shop"), Action.CALL, "cart", True),
        ((), Action.CALL, "cart", False),
        ("", Action.CALL, "cart", False),
    ],
)
def test_policy_grants_permissions_by_name(who: Any, action: Action, what: str, allowed: bool):
    assert POLICY.allows(who, action, what) is allowed
    assert (POLICY.refusal(who, action, what) is None) is allowed


def test_denial_names_caller_and_permission():
    many = [f"{number}.example" for number in range(100)]

    assert POLICY.refusal("web.shop", Action.CALL, "price") == (
        "'web.shop' may not call kind 'price', only: 'cart', 'order', 'shop.*'. "
        "AccessPolicy.callers must give it 'price'"
    )
    assert "a caller without a name may not call kind 'cart', only: none" in str(
        POLICY.refusal((), Action.CALL, "cart")
    )
    assert "'4.example' and 95 more names may not be a member" in str(POLICY.refusal(many, Action.JOIN))


def test_invalid_policy_is_rejected():
    cases: list[tuple[dict[str, Any], str]] = [
        ({"members": "a.shop"}, r"access.members: got 'a.shop'; expected a list"),
        ({"members": [""]}, r"access.members: got ''"),
        ({"operators": [None]}, r"access.operators: got None"),
        ({"callers": ["web.shop"]}, r"access.callers: got \['web.shop'\]; expected kinds by name"),
        ({"callers": {"web.shop": "cart"}}, r"access.callers\['web.shop'\]: got 'cart'; expected a list"),
        ({"enforced": "no"}, r"access.enforced: got 'no'"),
        ({"member": ["a"]}, r"did you mean 'members'"),
    ]
    for settings, text in cases:
        with pytest.raises(ConfigError, match=text):
            AccessPolicy(**settings)
