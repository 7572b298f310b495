"""Things with attributes: as fields of Python, `description.wall_time_limit = 60`, and as text by the standard's names, `set_attribute("WallTimeLimit", "60")`.

The standard has `get_x()` and `set_x()` for everything; here x is a field or property, and these two work as well.
"""

from __future__ import annotations

import copy
import dataclasses
import fnmatch
import itertools
from collections.abc import Callable, Sequence
from typing import Any, ClassVar, Self

from xtreemos.saga.errors import BadParameter, DoesNotExist, IncorrectState, NotThere, PermissionDenied
from xtreemos.saga.model import ABSENT

_numbers = itertools.count(1)


class SagaObject:
    """What all objects of SAGA have."""

    @property
    def object_id(self) -> str:
        """A name of its own in this program; the standard's `get_id`, which for jobs is that of the job."""
        if "_object_id" not in self.__dict__:
            self.__dict__.setdefault("_object_id", f"{type(self).__name__.lower()}-{next(_numbers)}")  # threads agree on one
        return str(self.__dict__["_object_id"])

    def clone(self) -> Self:
        """Return a copy."""
        return copy.deepcopy(self)

    def __getattr__(self, name: str) -> Callable[..., Any]:
        """Make `get_x` and `set_x`; what this system has not, raises when it is called."""
        package, kind = type(self).__module__.rpartition(".")[2], type(self).__name__
        if why := ABSENT.get(f"{package}.{kind}.{name}"):

            def refuse(*_args: object, **_named: object) -> None:
                raise NotThere(f"{kind}.{name} is not there", why)

            return refuse
        verb, _, field = name.partition("_")
        if field == "id" and not hasattr(type(self), "id"):
            field = "object_id"
        if verb == "get" and callable(getattr(type(self), field, None)):  # it takes arguments: `get_size(name)`
            return getattr(self, field)  # type: ignore[no-any-return]  # a method
        if verb in {"get", "set"} and (hasattr(type(self), field) or field in self.__dict__):
            return (lambda: getattr(self, field)) if verb == "get" else (lambda value: setattr(self, field, value))
        raise AttributeError(f"{kind!r} object has no attribute {name!r}")


def _key(name: str) -> str:
    return name.replace("_", "").lower()


class Attributes(SagaObject):
    """For dataclasses: `NAMES` are the standard's names, and the fields are called the same in small letters with underscores."""

    NAMES: ClassVar[Sequence[str]] = ()
    READ_ONLY: ClassVar[bool] = False

    def set_attribute(self, name: str, value: str) -> None:
        """Set an attribute that has one value. Raises DoesNotExist, BadParameter, IncorrectState (it has several), PermissionDenied."""
        field, now = self._find(name, several=False)
        self._store(field, now, value)

    def get_attribute(self, name: str) -> str:
        """Return an attribute that has one value, as text. Raises DoesNotExist, IncorrectState."""
        _, value = self._find(name, several=False)
        return "" if value is None else str(value)

    def set_vector_attribute(self, name: str, values: Sequence[str]) -> None:
        """Set an attribute that has several values."""
        field, now = self._find(name, several=True)
        if self.READ_ONLY:
            raise PermissionDenied(f"{name} cannot be changed")
        setattr(self, field, dict(_pair(one) for one in values) if isinstance(now, dict) else list(values))

    def get_vector_attribute(self, name: str) -> list[str]:
        """Return an attribute that has several values."""
        _, value = self._find(name, several=True)
        return [f"{key}={one}" for key, one in value.items()] if isinstance(value, dict) else [*value]

    def remove_attribute(self, name: str) -> None:
        """Give an attribute the value that it has in a new object."""
        field, _ = self._find(name)
        if self.READ_ONLY:
            raise PermissionDenied(f"{name} cannot be changed")
        setattr(self, field, getattr(type(self)(), field))

    def list_attributes(self) -> list[str]:
        """Return the names of those that are set."""
        return [name for name in self.NAMES if self._find(name)[1] not in (None, "", [], {})]

    def find_attributes(self, *patterns: str) -> list[str]:
        """Return the names of those that fit a pattern, `Name=value` with `*` in either."""
        found = []
        for name in self.list_attributes():
            values = self.get_vector_attribute(name) if self.attribute_is_vector(name) else [self.get_attribute(name)]
            pairs = [pattern.partition("=") for pattern in patterns]
            if any(
                fnmatch.fnmatchcase(name, want) and any(fnmatch.fnmatchcase(value, text or "*") for value in values)
                for want, _, text in pairs
            ):
                found.append(name)
        return found

    def attribute_exists(self, name: str) -> bool:
        """Whether it is set."""
        return _key(name) in map(_key, self.list_attributes())

    def attribute_is_vector(self, name: str) -> bool:
        """Whether it has several values."""
        return isinstance(self._find(name)[1], (list, dict))

    def attribute_is_readonly(self, name: str) -> bool:
        """Whether it cannot be changed."""
        self._find(name)
        return self.READ_ONLY

    def attribute_is_writable(self, name: str) -> bool:
        """Whether it can be changed."""
        return not self.attribute_is_readonly(name)

    attribute_is_removable = attribute_is_writable

    def _find(self, name: str, *, several: bool | None = None) -> tuple[str, Any]:
        """Return the field of an attribute and its value."""
        known = {_key(one) for one in self.NAMES}
        for field in dir(type(self)) if not dataclasses.is_dataclass(self) else [one.name for one in dataclasses.fields(self)]:
            if _key(field) == _key(name) and _key(name) in known:
                value = getattr(self, field)
                if several not in (None, isinstance(value, (list, dict))):
                    raise IncorrectState(
                        f"{name} has {'one value' if several else 'several values'}",
                        f"use {'set' if several else 'set_vector'}_attribute",
                    )
                return field, value
        raise DoesNotExist(f"{type(self).__name__} has no attribute {name}")

    def _store(self, field: str, now: Any, text: str) -> None:
        if self.READ_ONLY:
            raise PermissionDenied(f"{field} cannot be changed")
        kind = (
            next((str(one.type) for one in dataclasses.fields(self) if one.name == field), "str")
            if dataclasses.is_dataclass(self)
            else "str"
        )
        try:
            if isinstance(now, bool):
                value: Any = {"True": True, "False": False}[text]
            else:
                value = int(text) if kind.startswith("int") else float(text) if kind.startswith("float") else text
        except (KeyError, ValueError):
            raise BadParameter(f"{text!r} cannot be {field}") from None
        setattr(self, field, value)


def _pair(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not equals:
        raise BadParameter(f"{text!r} is no NAME=VALUE")
    return name, value
