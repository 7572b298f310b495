"""Who somebody is: `xos login` decides it, and a session tells what came of that."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

from xtreemos.errors import XosError
from xtreemos.jobs.client import Jobs
from xtreemos.saga.attributes import Attributes, SagaObject
from xtreemos.saga.errors import DoesNotExist, NotThere, of_grid


@dataclass
class Context(Attributes):
    """A log-in to a VO; with `user_vo` alone it chooses one of several. Other types need no context here."""

    NAMES: ClassVar[Sequence[str]] = ("Type", "UserID", "UserVO", "LifeTime")

    type: str = "xos"
    user_id: str = ""
    user_vo: str = ""
    life_time: int = -1
    """Seconds that are left when this is made."""

    def __post_init__(self) -> None:
        if self.type != "xos":
            raise NotThere(f"there are no contexts of type {self.type}", "log in by `xos login USER@VO`")

    def set_defaults(self) -> None:
        """Find out what is not said. Raises AuthenticationFailed."""
        try:
            mine = Jobs(self.user_vo or None).ask("whoami")
        except XosError as error:
            raise of_grid(error) from error
        self.user_id, self.user_vo, self.life_time = mine["user"], mine["vo"], int(mine["ends_at"] - time.time())


class Session(SagaObject):
    """The log-ins that calls may use. The first one counts; without any, it is the last log-in of the account."""

    def __init__(self, default: bool = True) -> None:
        self._contexts: list[Context] = []
        self._is_default = default

    @property
    def vo(self) -> str | None:
        """The VO that commands are told; None: that of the last log-in."""
        return next((context.user_vo or None for context in self._contexts[:1]), None)

    def add_context(self, context: Context) -> None:
        """Use a log-in. Raises AuthenticationFailed if there is none."""
        context.set_defaults()
        self._contexts.append(context)

    def remove_context(self, context: Context) -> None:
        """Use it no more."""
        try:
            self._contexts.remove(context)
        except ValueError:
            raise DoesNotExist("the session has no such context") from None

    def list_contexts(self) -> list[Context]:
        """Return the log-ins of this session. Raises AuthenticationFailed."""
        if not self._contexts and self._is_default:
            mine = Context()
            mine.set_defaults()
            return [mine]
        return [*self._contexts]

    def close(self, timeout: float = 0.0) -> None:
        """Nothing is kept open; log-ins stay until `xos logout`."""
        del timeout
        self._contexts.clear()
