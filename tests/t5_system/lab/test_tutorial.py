"""A stranger can follow the tutorial word for word: every command is typed and what comes out is compared."""

import os
import subprocess
import sys

import pytest

from kits.manual import DOCS, GUIDES


def type_pages(*pages):
    typist = [sys.executable, str(DOCS.parent / "tools/manual/run_tutorial.py"), "--name", f"page-{os.getpid()}"]
    assert subprocess.run([*typist, *(str(DOCS / page) for page in pages)], check=False).returncode == 0


@pytest.mark.story
@pytest.mark.timeout(400)
def test_a_page_can_be_followed_word_for_word():
    type_pages("tutorial.md")


@pytest.mark.soak(case="pages")
@pytest.mark.timeout(400)
def test_the_first_steps_of_an_operator_can_be_followed_word_for_word():
    type_pages("run/first-grid.md", "run/upgrading.md", "run/recovery.md")


@pytest.mark.soak(case="pages")
@pytest.mark.timeout(400)
def test_files_terminals_arrays_ssh_and_logins_work_as_their_transcript_shows():
    type_pages(DOCS.parent / "tests/transcripts/everyday.md")


@pytest.mark.soak(case="pages")
@pytest.mark.timeout(600)
@pytest.mark.parametrize("page", GUIDES)
def test_every_guide_prints_what_it_shows(page):
    type_pages(page)
