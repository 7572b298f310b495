"""What groups may be called, and the topics by which programs reach the log of one. Standard library alone.

All topics of a group begin with `$g` and its first word, which the VO's rules for topics decide about. So they are apart from the topics of people, which may be
kept or shared. The fabric maps them into the VO's own account (`fabric.subjects`), where the streams are; there `$g.WORD.ask.` is `logask.WORD.`, and so on.
"""

from __future__ import annotations

import hashlib
import re
import zlib

SHARDS = 4
"""Streams of a VO that all its groups share. The number is part of the format: a group is found by it."""
GROUP_CHARS_MAX = 100
RECORD, PART, SNAPSHOT = "rec", "part", "snap"
CHARGE = "by"
"""Before a user's name, the kind of message that only core nodes append: see `shares`."""

_READER = re.compile(r"[0-9a-f]{1,32}\.[0-9]{1,9}")
_GROUP = re.compile(r"[A-Za-z0-9_-]{1,64}(\.[A-Za-z0-9_-]{1,64})*")


def check_group(name: str) -> str:
    """Return `name` if a group can be called so; raise ValueError otherwise."""
    if not isinstance(name, str) or len(name) > GROUP_CHARS_MAX or not _GROUP.fullmatch(name):
        raise ValueError(f"{str(name)[:64]!r} is no name for a group; write words of A-Z, a-z, 0-9, _ and - joined by dots, for example sim.counter")
    return name


def word_of(group: str) -> str:
    """Return the first word, which the VO's rules are about."""
    return group.partition(".")[0]


def shard_of(group: str) -> int:
    """Return which stream has a group's log."""
    return zlib.crc32(group.encode()) % SHARDS


def log_topic(group: str, kind: str = RECORD) -> str:
    """Return where records, parts of snapshots, and what tells of a whole snapshot are appended."""
    return f"$g.{word_of(group)}.log.{shard_of(group)}.{kind}.{group}"


def ask_topic(group: str, question: str) -> str:
    """Return where the core nodes are asked about a log."""
    return f"$g.{word_of(group)}.ask.{question}.{group}"


def answer_topic(word: str, reader: str) -> str:
    """Return where a reader hears: `reader` is two words, its connection and a number there."""
    return f"$g.{word}.to.{reader}"


def beat_topic(group: str) -> str:
    """Return where the primary of a passive group says that it lives."""
    return f"$g.{word_of(group)}.beat.{group}"


def consumer(group: str, reader: str) -> str:
    """Name the consumer that delivers a group's records to a reader.

    The group is in it, so nobody can have another group's records delivered by naming its reader.
    """
    return f"g{hashlib.sha256(f'{group} {reader}'.encode()).hexdigest()[:32]}"


def is_reader(text: str) -> bool:
    """Tell whether this may be a reader: clients write theirs into the log."""
    return _READER.fullmatch(text) is not None
