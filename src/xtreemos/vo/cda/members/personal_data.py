"""A member's personal data: real name, mail address, student number and origin. Only administrators and the member may read them.

The records are in the bucket `vo`, which no ordinary node mirrors. They never enter the audit log, which `erase` cannot change.
"""

from __future__ import annotations

import contextlib
from typing import Final

import msgspec
from msgspec.structs import replace

from xtreemos.fabric.errors import RevisionMismatch
from xtreemos.vo.cda.core.context import CdaContext
from xtreemos.vo.model import Person, User
from xtreemos.vo.records.person_text import check_address, one_line

FIELDS: Final = ("name", "mail", "number", "origin")


class Details(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The fields of `model.Person` that change; nil keeps one."""

    name: str | None = None
    mail: str | None = None
    number: str | None = None
    origin: str | None = None

    def checked(self) -> dict[str, str]:
        """Return the given fields as they are stored. Raises UsageError."""
        given = {field: value for field in FIELDS if (value := getattr(self, field)) is not None}
        return {field: check_address(value.strip()) if field == "mail" else one_line(value) for field, value in given.items()}


def person_of(user: User, stored: Person | None) -> Person:
    """Return what is known of a user. A record about an earlier holder of the name does not count."""
    if stored is not None and stored.since == user.created_at:
        return stored
    return Person(since=user.created_at, origin="invitation" if user.invited_by.startswith("user ") else "")


def row_of(person: Person) -> dict[str, str]:
    """Return the fields for an answer."""
    return {field: getattr(person, field) for field in FIELDS}


def marks_of(user: User, person: Person) -> dict[str, bool]:
    """Return those flags for an answer that are set."""
    marks = {
        "is_unverified": person.is_unverified,
        "is_lapsed": user.state == "active" and bool(person.lapsed) and person.lapsed == user.password,
        "needs_invitation": user.state == "suspended" and not user.password,
    }
    return {name: True for name, is_set in marks.items() if is_set}


async def read(desk: CdaContext, name: str) -> Person:
    """Return what is known of a member; nothing of a removed one."""
    user, held = await desk.registry.users.get(name), await desk.registry.people.get(name)
    return person_of(user.record, held.record if held else None) if user and user.record.state != "removed" else Person()


async def everybody(desk: CdaContext) -> list[tuple[User, Person]]:
    """Return all users, the removed ones included."""
    await desk.roster.refresh()
    await desk.people.refresh()
    return [(user, person_of(user, desk.people.records.get(user.name))) for user in desk.roster.after("")]


async def write(desk: CdaContext, user: User, details: Details, *, is_unverified: bool = False) -> Person:
    """Change what is known of a user. Raises UsageError."""
    changes = details.checked() | ({} if details.mail is None else {"is_unverified": is_unverified})
    return await desk.registry.people.change(user.name, lambda old: replace(person_of(user, old), **changes))


async def set_lapsed(desk: CdaContext, name: str, marker: str) -> None:
    """Record `Person.lapsed`. An empty marker says that the provider confirms the member."""
    if (
        (await read(desk, name)).lapsed != marker
        and (held := await desk.registry.users.get(name))
        and held.record.state != "removed"
    ):
        await desk.registry.people.change(name, lambda old: replace(person_of(held.record, old), lapsed=marker))


async def sweep(desk: CdaContext) -> None:
    """Delete the records of people whom a core node of an earlier release has erased, since it does not know these records."""
    for name in await desk.registry.erased.names():
        if (held := await desk.registry.people.get(name)) is not None:
            with contextlib.suppress(RevisionMismatch):  # another core node was faster
                await desk.registry.people.delete(name, held)
