"""A service reports its settings as JSON and as YAML."""

from dataclasses import asdict

import msgspec
import yaml

from dbgrains import ClusterConfig

print(msgspec.json.decode(msgspec.json.encode(ClusterConfig()))["balance_per_s"])
print(yaml.safe_load(yaml.safe_dump(asdict(ClusterConfig())))["balance_per_s"])
