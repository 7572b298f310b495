"""The recording in docs/media is of today's demo. `python tools/manual/record_demo.py` makes it anew."""

from __future__ import annotations

import re
from pathlib import Path

from xtreemos.lab.demo import STEPS

MEDIA = Path(__file__).parents[3] / "docs/media"
HEADINGS = [f"{number}. {title}" for number, (title, _work) in enumerate(STEPS, 1)]


def test_the_recording_has_every_step_of_the_demo_and_a_passed_check_in_each() -> None:
    text = (MEDIA / "demo.txt").read_text()
    _before, *parts = re.split(r"^(\d+\. .*)$", text, flags=re.MULTILINE)
    assert parts[::2] == HEADINGS
    assert all("\n  ok: " in section for section in parts[1::2])
    assert f"All {len(STEPS)} steps as they should be" in text


def test_the_picture_shows_steps_of_the_demo_up_to_the_last() -> None:
    shown = re.findall(r">(\d+\. [^<]*)</text>", (MEDIA / "demo.svg").read_text())
    assert set(shown) <= set(HEADINGS)
    assert shown[-1] == HEADINGS[-1]
