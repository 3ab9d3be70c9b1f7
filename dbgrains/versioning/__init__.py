"""Rolling upgrades: compares the contracts of kinds, and moves calls and grains to members that understand them."""
