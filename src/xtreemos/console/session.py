"""The state that all pages of one member's console share."""

from __future__ import annotations

import os
from collections import deque
from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple

import msgspec
from aiohttp import web

from xtreemos.aem.agent.ghost.ports import Hello
from xtreemos.console.agent import Agent
from xtreemos.console.snapshots import Snapshots
from xtreemos.errors import NotLoggedIn
from xtreemos.foundation.tools import SYSTEM_PATH
from xtreemos.names import unix_name

MESSAGES_MAX: Final = 8


class Who(msgspec.Struct, frozen=True):
    """The agent's answer to `whoami`."""

    user: str
    vo: str
    roles: tuple[str, ...] = ()
    revoked: bool = False

    @property
    def is_admin(self) -> bool:
        """Whether pages offer the administration. The CDA decides each call for itself."""
        return "admin" in self.roles

    @property
    def home(self) -> str:
        """The path of the home in jobs."""
        return f"/home/{unix_name(self.user, self.vo)}"


class Message(NamedTuple):
    """A line for the next page."""

    kind: Literal["done", "waiting"]
    text: str


@dataclass(slots=True)
class Session:
    """`shared_origin` is the address of a shared console, and empty for `xos console`."""

    agent: Agent
    who: Who
    shared_origin: str = ""
    snapshots: Snapshots = field(default_factory=Snapshots)
    messages: deque[Message] = field(default_factory=lambda: deque(maxlen=MESSAGES_MAX))
    sockets: set[web.WebSocketResponse] = field(default_factory=set)
    title: str = ""

    @classmethod
    async def of(cls, agent: Agent, *, shared_origin: str = "") -> Session:
        """Return the session of a running agent."""
        return cls(agent, msgspec.convert(await agent.call("whoami"), Who), shared_origin)

    @property
    def is_shared(self) -> bool:
        """Whether the console runs on a node whose owner has not given the member an account outside the sandbox."""
        return bool(self.shared_origin)

    def show_title(self, title: str) -> None:
        """Put the title of the VO's portal on all further pages."""
        self.title = title

    async def check(self) -> None:
        """Raise NotLoggedIn unless the same user is still logged in."""
        now = msgspec.convert(await self.agent.call("whoami"), Who)
        if now.revoked or (now.user, now.vo) != (self.who.user, self.who.vo):
            raise NotLoggedIn("your session has ended", "log in again")
        self.who = now

    def caller(self) -> Hello:
        """Return the process in whose name jobs are submitted: it has the console's variables, and stands in the home."""
        variables = dict(os.environb)
        if self.is_shared:  # for jobs only: this process runs outside the sandbox, and must start nothing from the home
            variables[b"PATH"] = f"{self.who.home}/.local/bin:{SYSTEM_PATH}".encode()
        env = tuple(name + b"=" + value for name, value in variables.items() if name != b"XOS_CWD")
        return Hello(argv=(b"xos",), env=env, cwd=self.who.home.encode())


SESSION: Final = web.AppKey("session", Session)
