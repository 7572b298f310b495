"""`xos batch`: the commands of batch systems (xtreemos.adapters.batch), which understand their own words."""

from __future__ import annotations

import contextlib
import sys

import typer

from xtreemos.cli.common import context
from xtreemos.foundation.terminal_text import unfiltered


def batch(words: typer.Context) -> None:
    """Run a Slurm, PBS or Grid Engine command: xos batch sbatch SCRIPT.

    To put all of these commands on your PATH: export PATH=$(xos batch path):$PATH
    """
    from xtreemos.adapters.batch import commands

    if not words.args or words.args[0] in ("-h", "--help"):
        typer.echo(words.get_help())
        raise typer.Exit
    with contextlib.redirect_stdout(unfiltered(sys.stdout)):  # a format may have any separator; the commands filter the jobs' text
        raise typer.Exit(commands.main(words.args, context.vo_option()))
