"""The replicated object of `stores.py`."""

from xtreemos.replicated import replicated


@replicated
class Counter:
    """Gives out numbers."""

    def __init__(self) -> None:
        self.value = 0

    def add(self) -> int:
        self.value += 1
        return self.value
