"""The editor's choice of highlighting."""

from __future__ import annotations

from xtreemos.console import assets
from xtreemos.console.languages import LANGUAGES, language_of


def test_the_interpreter_counts_before_the_suffix():
    files = {"job.sh": "#!/usr/bin/env python3\n", "job": "#!/bin/bash -l\n", "fit.R": "", "notes.txt": ""}
    assert [one and one.mode for one in map(language_of, files, files.values())] == ["python", "shell", "r", None]


def test_the_script_of_each_language_is_fetched():
    fetched = {path for row in assets.PACKAGES.values() for path in row}
    assert {f"mode/{one.script}/{one.script}.js" for one in LANGUAGES} <= fetched
