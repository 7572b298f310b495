"""The description of a command, from which its help and its section of the reference are made."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Entry:
    """One argument, option or subcommand."""

    names: tuple[str, ...]
    text: str
    value: str = ""
    """The placeholder of an option's value. A flag has none."""
    aliases: tuple[str, ...] = ()
    """Earlier names, which still work. Only the complete help mentions them."""
    section: str = ""
    """The heading of a subcommand that declares its own."""

    @property
    def label(self) -> str:
        """The names and the placeholder, such as `-e, --env NAME`."""
        return f"{', '.join(self.names)} {self.value}".strip()

    @property
    def complete_text(self) -> str:
        """The text, followed by the aliases."""
        return " ".join([self.text, *(f"Alias: `{alias}`." for alias in self.aliases)])


@dataclass(frozen=True, slots=True)
class Page:
    """One command or group of commands."""

    command: str
    """The words that name it, such as `xos fs mkvol`."""
    usage: tuple[str, ...]
    description: str
    """Paragraphs, separated by empty lines."""
    arguments: tuple[Entry, ...] = ()
    options: tuple[Entry, ...] = ()
    """Without HELP, which every command has."""
    commands: tuple[Entry, ...] = ()


HELP: Final = Entry(("-h", "--help"), "Show the short (-h) or complete (--help) help.")
