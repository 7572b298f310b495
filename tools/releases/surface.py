"""Prints the part of the public surface that needs no grid: commands with their options, error codes, Python names and signatures.

PYTHONPATH chooses the checkout, released or not. The format and the comparison are in tests/kits/surface.py.
"""

from __future__ import annotations

import enum
import importlib
import inspect
import pkgutil
from collections.abc import Iterator
from typing import Any

import typer.main

import xtreemos
from xtreemos.cli import agent_commands
from xtreemos.cli.__main__ import app
from xtreemos.errors import XosError

PUBLIC = (
    "adapters.fsspec_xos",
    "adapters.gridrpc",
    "durable",
    "errors",
    "futures",
    "jobs",
    "node.moves.policies",
    "oss",
    "overlay",
    "replicated",
    "saga",
    "topics",
    "xosaga",
)
"""The modules that the manual tells users to import. Public are the names in `__all__`, or else those that the module defines."""
NEED_OTHER_PACKAGES = ("radical.adaptor", "psij_xos", "jupyter.provisioner", "futures.joblib")

Row = tuple[str, list[str]]


def commands(command: Any, words: list[str]) -> Iterator[Row]:
    """Yield a row for a typer command and each one below it. The agent's commands have parsers of their own."""
    tokens: list[str] = []
    arguments = [one for one in command.params if one.param_type_name == "argument"]
    for position, one in enumerate(arguments):
        tokens += [f"{position}:", *[f"{position}:..."] * (one.nargs == -1), *[f"!{position}"] * one.required]
    for one in command.params:
        if one.param_type_name == "option":
            tokens += [name + ("" if one.is_flag else "=") for name in (*one.opts, *one.secondary_opts)]
            tokens += [f"!{one.opts[0]}"] * one.required
    if not agent_commands.is_agent_command(words[1:]):
        yield f"command {' '.join(words)}", tokens
    for name, child in getattr(command, "commands", {}).items():
        yield from commands(child, [*words, name])


def errors(base: type[XosError]) -> Iterator[Row]:
    for one in base.__subclasses__():
        yield f"error {one.code}", [f"exit={one.exit_code}"]
        yield from errors(one)


def parameters(function: Any) -> list[str]:
    try:
        signature = inspect.signature(function)
    except ValueError:  # a class with a built-in constructor, such as an exception
        return []
    tokens = []
    for position, one in enumerate(signature.parameters.values()):
        if one.kind in (one.VAR_POSITIONAL, one.VAR_KEYWORD):
            tokens.append("*" if one.kind is one.VAR_POSITIONAL else "**")
        elif one.name != "self":
            tokens += [f"{position}:{one.name}"] * (one.kind is not one.KEYWORD_ONLY)
            tokens += [f"{one.name}="] * (one.kind is not one.POSITIONAL_ONLY)
            tokens += [f"!{one.name}"] * (one.default is one.empty)
    return tokens


def _is_ours(value: Any) -> bool:
    return str(getattr(value, "__module__", "")).startswith("xtreemos")


def python_name(name: str, value: Any) -> Iterator[Row]:
    """Yield a row for a public name, and for the members of a class or module."""
    if inspect.ismodule(value):
        defined = [key for key, one in vars(value).items() if getattr(one, "__module__", None) == value.__name__]
        members = getattr(value, "__all__", defined)
    elif inspect.isclass(value):
        members = [key for base in value.__mro__ if _is_ours(base) for key in vars(base)]
        members += list(value.__members__) if issubclass(value, enum.Enum) else []
    else:
        members = []
    is_enum = inspect.isclass(value) and issubclass(value, enum.Enum)  # its constructor differs between versions of Python
    yield f"python {name}", parameters(value) if callable(value) and _is_ours(value) and not is_enum else []
    for key in members:
        if not key.startswith("_"):
            yield from python_name(f"{name}.{key}", getattr(value, key, None))


def main() -> None:
    modules = [one.name for one in pkgutil.walk_packages(xtreemos.__path__, "xtreemos.")]
    for name in modules:
        if not name.endswith(("__main__", *NEED_OTHER_PACKAGES)) and ".testing" not in name:
            importlib.import_module(name)
    rows = [*commands(typer.main.get_command(app), ["xos"]), *errors(XosError)]
    for name in {f"xtreemos.{one}" for one in PUBLIC} & set(modules):
        rows += python_name(name, importlib.import_module(name))
    for subject, tokens in rows:
        print(f"{subject} ::", *tokens)


if __name__ == "__main__":
    main()
