"""Pacing: the rate limit on activations after a member has crashed. `activate.py` applies it before each claim."""

import asyncio
from collections.abc import Callable
from typing import Final

from dbgrains.core.activation.lifecycle.demand_queue import DemandQueue
from dbgrains.logs.logger import get_logger
from dbgrains.util.token_bucket import TokenBucket
lazy from dbgrains.actor.system import ActorSystem
lazy from dbgrains.config import ActivationBudgetConfig
lazy from dbgrains.core.activation.pending_activation import PendingActivation

INTERVAL_S: Final = 0.02
"""The interval at which `Pacing` checks whether delayed activations may start."""

log = get_logger(__name__)


class Pacing:
    """Rate-limits activations for a while after a member has crashed, because all its grains would otherwise be
    activated here simultaneously. Each kind gets a token bucket, so that a large kind does not delay the others.
    Activations beyond it are delayed, and those with the most *parked* (waiting) requests start first. An identity
    whose requests have all timed out is not activated.
    """

    def __init__(
        self,
        system: ActorSystem,
        config: ActivationBudgetConfig | None,
        claim: Callable[[PendingActivation], None],
    ) -> None:
        """`claim` starts an activation. A `config` of None disables the limit."""
        self.is_limiting = False
        """True while the limit is on, so that each claim must call `try_delay`."""
        self.delayed_count = 0
        """Activations delayed since the limit was turned on."""
        self._system = system
        self._config = config
        self._claim = claim
        self._limit_until = 0.0
        self._budgets: dict[str, TokenBucket] = {}
        self._waiting: dict[str, DemandQueue[PendingActivation]] = {}
        self._timer: asyncio.TimerHandle | None = None

    def open(self) -> None:
        """Turn the limit on for `window_s`."""
        if self._config is None:
            return
        self._limit_until = self._system.clock.now() + self._config.window_s
        self.is_limiting = True

    def try_delay(self, pending: PendingActivation) -> bool:
        """Delay the activation if its kind has exceeded the rate. A timer then starts it later."""
        now = self._system.clock.now()
        config = self._config
        if config is None or now >= self._limit_until:
            self._lift()
            return False
        kind = pending.hosted.name
        budget = self._budgets.get(kind)
        if budget is None:
            budget = self._budgets[kind] = TokenBucket(config.rate_per_s, config.burst)
            self._waiting[kind] = DemandQueue()
        waiting = self._waiting[kind]
        if not waiting.items and budget.take(now):
            return False
        waiting.put(pending.identity, pending, len(pending.parked))
        self.delayed_count += 1
        if self._timer is None:
            log.info(
                "activations are paced", member=self._system.id, kind=kind, rate_per_s=config.rate_per_s,
                help="activations are rate-limited after a member has crashed; see ClusterConfig.activation_budget",
            )  # fmt: skip
            self._timer = self._system.loop.call_later(INTERVAL_S, self._start_delayed)
        return True

    def promote(self, pending: PendingActivation) -> None:
        """Move a delayed activation forward, because another request was parked for it."""
        waiting = self._waiting.get(pending.hosted.name)
        if waiting is not None and pending.identity in waiting.items:
            waiting.put(pending.identity, pending, len(pending.parked))

    def close(self) -> list[PendingActivation]:
        """Turn the limit off, and return the delayed activations. The caller must fail their requests."""
        self._limit_until = 0.0
        self._lift()
        delayed = [pending for waiting in self._waiting.values() for pending in waiting.items.values()]
        for waiting in self._waiting.values():
            waiting.items.clear()  # in place, because `_start_delayed` may be iterating
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        return delayed

    def _lift(self) -> None:
        """Stop limiting new activations. Delayed ones keep their order and rate, to avoid a burst."""
        self.is_limiting = False
        if self._timer is None:
            self._reset()

    def _start_delayed(self) -> None:
        """Start as many delayed activations as the budgets allow, and set a timer for the rest.

        A grain can start inline in `_claim`, and call other grains. So `try_delay` may run during the loop, and add to
        the queues. `_timer` stays set until after the loop, which keeps it from resetting them or adding a timer.
        """
        now = self._system.clock.now()
        for kind, waiting in list(self._waiting.items()):
            budget = self._budgets[kind]
            while (pending := waiting.first()) is not None:
                pending.purge_expired(now)
                if not pending.parked:  # all its callers have timed out
                    waiting.remove(pending.identity)
                    del pending.hosted.pending[pending.identity]
                elif budget.take(now):
                    waiting.remove(pending.identity)
                    self._claim(pending)
                else:
                    break
        self._timer = None
        if any(waiting.items for waiting in self._waiting.values()):
            self._timer = self._system.loop.call_later(INTERVAL_S, self._start_delayed)
        elif not self.is_limiting:
            self._reset()

    def _reset(self) -> None:
        if self.delayed_count:
            log.info("activations are not paced any more", member=self._system.id, held=self.delayed_count)
        self.delayed_count = 0
        self._budgets = {}
        self._waiting = {}
