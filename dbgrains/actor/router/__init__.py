"""Routers: one PID for many actors. Start with `routers.py`; `cell.py` forwards, and `strategies.py` picks a routee."""

from dbgrains.actor.router.routers import AddRoutee, BroadcastMessage, GetRoutees, RemoveRoutee, RouteeList, group, pool
from dbgrains.actor.router.strategies import Broadcast, ConsistentHash, RandomChoice, RoundRobin, Strategy

__all__ = [
    "AddRoutee",
    "Broadcast",
    "BroadcastMessage",
    "ConsistentHash",
    "GetRoutees",
    "RandomChoice",
    "RemoveRoutee",
    "RoundRobin",
    "RouteeList",
    "Strategy",
    "group",
    "pool",
]
