"""The messages between xosd and the image process."""

from __future__ import annotations

from typing import Final

import msgspec

from xtreemos.images.layout import Layout
from xtreemos.images.model import Config, ImageRef

OPEN: Final = "images.open"
TRIM: Final = "images.trim"
WAITING: Final = "images.waiting"


class Wanted(msgspec.Struct, frozen=True):
    """An image, and the user with whose rights it is read."""

    uid: int
    image: ImageRef


class Opened(msgspec.Struct, frozen=True):
    """An open image. `slot` is its directory in the mount."""

    slot: str
    layout: Layout
    config: Config
