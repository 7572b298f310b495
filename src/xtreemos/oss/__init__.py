"""Objects that programs on many machines share, changed by transactions that happen wholly and one after the other, or not at all.

    from xtreemos import oss

    bank = oss.space("sim.bank")
    alice, bob = bank["alice"], bank["bob"]

    with oss.transaction():
        alice.value -= 5
        bob.value += 5

Each process that uses a space has all its objects, kept level by the space's log (`groups`): reading asks nobody, and shows one moment. What counts is decided in
`machine`, by every process for itself, alike. Standard library alone: it is shown to jobs as it is.
"""

from xtreemos.groups.log import TooFewCopies
from xtreemos.oss.sharing import Conflict, Shared, Space, atomic, copies, reading, remove, space, transaction

__all__ = ["Conflict", "Shared", "Space", "TooFewCopies", "atomic", "copies", "reading", "remove", "space", "transaction"]
