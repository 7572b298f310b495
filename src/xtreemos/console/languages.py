"""Chooses the editor's highlighting for a file. Pure."""

from __future__ import annotations

import re
from typing import Final, NamedTuple


class Language(NamedTuple):
    """A `mode` of CodeMirror, the `script` that defines it, and the suffixes and interpreters that select it."""

    script: str
    mode: str
    words: str


LANGUAGES: Final = (
    Language("shell", "shell", "sh bash zsh sbatch slurm pbs bashrc profile"),
    Language("python", "python", "py python smk snakefile"),
    Language("r", "r", "r rscript"),
    Language("julia", "julia", "jl julia"),
    Language("octave", "octave", "m octave"),
    Language("fortran", "fortran", "f90 f95 f03 f08"),
    Language("clike", "text/x-c++src", "c h cc cpp cxx hpp cu"),
    Language("clike", "text/x-java", "java"),
    Language("javascript", "javascript", "js mjs json ipynb node"),
    Language("toml", "toml", "toml"),
    Language("yaml", "yaml", "yaml yml"),
)


def language_of(name: str, text: str) -> Language | None:
    """Return the language of a script's interpreter, or else that of the name's suffix."""
    found = re.match(r"#! ?\S*/(?:env +(?:-S +)?)?([A-Za-z]+)", text)
    words = (found[1] if found else "", name.rpartition(".")[2])
    return next((one for word in words for one in LANGUAGES if word.lower() in one.words.split()), None)
