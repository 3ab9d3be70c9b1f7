"""A service overrides settings from variables, and takes each setting's type from its dataclass field."""

from dataclasses import fields

from dbgrains import ClusterConfig, LeaseConfig, RemoteConfig

VARIABLES = {"request_timeout_s": "30", "ttl_s": "6", "standstill_timeout_s": "45"}
PARSERS = {"int": int, "float": float, "float | None": float}

for cls in (ClusterConfig, LeaseConfig, RemoteConfig):
    for field in fields(cls):
        if field.name in VARIABLES and field.type in PARSERS:
            settings = cls(**{field.name: PARSERS[field.type](VARIABLES[field.name])})
            print(f"{field.name}: {cls.__annotations__[field.name]} = {getattr(settings, field.name)}")
