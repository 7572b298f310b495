"""What must stay true of the code as text: who imports whom, pure cores, errors, documentation, banned calls, sizes."""

from __future__ import annotations

import ast
import collections
import functools
import gc
import importlib.util
import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

import generated
from kits.lacking import LACKING
from kits.soak import outside_the_soak

ROOT = Path(__file__).resolve().parent.parent
SRC = ROOT / "src"
SECURITY_PAGES = [ROOT / "docs" / "security.md", *sorted((ROOT / "docs" / "internals" / "security").glob("*.md"))]
sys.path.insert(0, str(ROOT / "tools"))
import ratchet  # noqa: E402  # tools are scripts, not a package

FOLDER_FILES_MAX = 40
PURE_FILES = {"model.py", "machine.py", "wire.py", "frames.py", "errors.py", "query.py"}
PURE_PATHS = ("names.py", "aem/recovery/", "rss/", "foundation/doctor/requirements.py", "aem/detached/migration.py", "node/rootless_config.py", "xtreemfs/mrc/machine/")
IMPURE_MODULES = {
    "asyncio", "ctypes", "fcntl", "io", "multiprocessing", "nats", "os", "pathlib", "pty", "random", "secrets", "select",
    "selectors", "shutil", "socket", "ssl", "subprocess", "sqlite3", "tempfile", "termios", "threading", "time", "uuid", "uvloop",
}  # fmt: skip
IMPURE_CALLS = {"open", "input", "print", "datetime.now", "datetime.utcnow", "date.today", "datetime.datetime.now"}

# By beginning of the path, each with the reason why no event can be waited for.
SLEEP_ALLOWED = {
    "fabric/store/gate.py": "an operator who moves a damaged store away tells nobody",
    "node/personal/state.py": "no event tells when the NFS client has removed a deleted file that was open",
    "adapters/batch/folder.py": "a file server that comes back tells nobody; that wait has a deadline",
    "node/ssh/leftovers.py": "`xos down` waits for processes that are not its children",
    "node/checkpoint/rollback/writer_exclusion.py": "the kernel has no wait for a file lock with a timeout",
    "node/checkpoint/gpu_self_test_program.py": "CRIU saves it, so it holds no socket and looks for a file; the self-test has a deadline",
    "cli/machine/cluster.py": "a drain asks again whether the remaining jobs can move",
    "topics.py": "a door or server that comes back tells nobody; that wait has a deadline",
    "groups/copies.py": "a door that comes back tells nobody; and who waits for a random time finds that another one has written the snapshot",
    "groups/passive/member.py": "a primary says at intervals that it lives; a door that comes back tells nobody",
    "node/checkpoint/rollback/undo_main.py": "another node's mount tells nobody when it has added to a file of notes; that wait has a deadline",
    "xosaga/temporary.py": "a mount tells no program when it has heard of a new volume; that wait has a deadline",
    "adapters/batch/launcher.py": "a step that was replaced by its program, or killed, tells nobody that its CPUs are free",
    "remotefs/mounts.py": "rclone tells nobody when its cache is uploaded; that wait has a deadline",
    "remotefs/keeper.py": "no portable event says that a folder is mounted, a socket removed, or a process group empty",
    "lab/": "whole machines and emptied cgroups become ready without telling anybody; every wait there has a deadline, or ends with its machine",
}

CODE_ALLOWED = {
    "futures/worker.py": "functions are sent to grid workers and their results come back: that is code of the user's own, both ways",
    "futures/script.py": "runs the script that the user has named, here and in that user's workers",
}

REGISTRY_HOSTS = [
    ".".join(parts)  # not written out, or this file would be the first to break the rule
    for parts in [
        ("pypi", "org"), ("pythonhosted", "org"), ("debian", "org", "/debian"), ("deb", "debian", "org"), ("snapshot", "debian"),
        ("archive", "ubuntu", "com"), ("registry", "npmjs"), ("crates", "io"), ("proxy", "golang"), ("docker", "io"), ("quay", "io"), ("ghcr", "io"),
    ]
]  # fmt: skip


def trees() -> dict[str, ast.Module]:
    """Syntax trees of the package by path below src/xtreemos."""
    return ratchet.parse(SRC / "xtreemos")


@functools.cache
def nodes() -> dict[str, list[ast.AST]]:
    """All nodes of each tree."""
    return {path: list(ast.walk(tree)) for path, tree in trees().items()}


@pytest.fixture(autouse=True, scope="module")
def _trees_are_kept_for_this_file_only():
    """The garbage collector would look at a million nodes again and again."""
    gc.disable()
    yield
    nodes.cache_clear()
    ratchet.parse.cache_clear()
    gc.enable()


def imports(nodes: list[ast.AST]) -> Iterator[str]:
    """Dotted names of the modules that a module imports, functions' own imports included."""
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield node.module or ""


def dotted(node: ast.AST) -> str:
    """`a.b.c` for a chain of names, "" for anything else."""
    if isinstance(node, ast.Attribute):
        base = dotted(node.value)
        return f"{base}.{node.attr}" if base else ""
    return node.id if isinstance(node, ast.Name) else ""


def calls(nodes: list[ast.AST]) -> Iterator[tuple[str, ast.Call]]:
    return ((dotted(node.func), node) for node in nodes if isinstance(node, ast.Call))


def run(*words: str) -> str:
    """Run a program of the checkout's Python; return what it said if it found something."""
    done = subprocess.run([Path(sys.executable).with_name(words[0]), *words[1:]], cwd=ROOT, capture_output=True, text=True, check=False)
    return done.stdout + done.stderr if done.returncode else ""


def test_imports_go_down_only():
    """The order of the packages, and of the folders in the large ones, is in pyproject.toml, [tool.importlinter]."""
    assert not run("lint-imports", "--no-cache")


def test_the_architecture_shows_the_checked_orders():
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    order = {one["name"].removeprefix("Layers of "): " | ".join(one["layers"]).split(" | ") for one in contracts}
    section = (ROOT / "docs/architecture.md").read_text().partition("### Inside the large packages")[2]
    of_node, of_others = (re.findall(r"^\| (`.*?) \| (.*) \|$", table, re.MULTILINE) for table in section.split("| package |"))
    assert [name for names, _ in of_node for name in re.findall(r"\w+", names)] == order["node"]
    assert of_others
    for package, names in of_others:
        shown = re.findall(r"\w+", names)
        assert shown == [name for name in order[package.strip("`")] if name in shown]


def test_every_path_that_a_rule_names_exists():
    """A rule for a path that has moved would silently cover nothing."""
    listed = [*PURE_PATHS, *SLEEP_ALLOWED, *CODE_ALLOWED, *ratchet.CHAINS_ALLOWED, *ratchet.ASSIGNING_ALLOWED]
    unformatted = tomllib.loads((ROOT / "ruff-unformatted.toml").read_text())["format"]["exclude"]
    paths = [*(SRC / "xtreemos" / one for one in listed), *(ROOT / one for one in (*ratchet.LONG_ALLOWED, *unformatted))]
    assert not [str(path) for path in paths if not path.exists()]


def test_the_files_that_jobs_and_earlier_releases_name_keep_their_paths():
    listed = [line for line in (ROOT / "tests/released/fixed-paths").read_text().splitlines() if not line.startswith("#")]
    assert not [path for path in listed if path not in trees()]


def test_no_folder_is_a_heap():
    counts = collections.Counter(str(Path(path).parent) for path in trees())
    assert not {folder: count for folder, count in counts.items() if count > FOLDER_FILES_MAX}, "give a subject its own folder"


def test_the_job_api_and_its_runs_import_no_command():
    """Commands are one client of the API, and the console is another."""
    wrong = [
        f"{path}:{node.lineno}"
        for path, found in nodes().items()
        if path.startswith(("aem/agent/runs/", "aem/agent/api.py"))
        for node in found
        if any(name.startswith("xtreemos.aem.agent.commands") for name in [*imports([node]), *used_names(node)])
    ]
    assert not wrong


def test_dependencies_are_those_that_are_imported():
    assert not run("deptry", "src")


def pure(path: str) -> bool:
    return Path(path).name in PURE_FILES or path.startswith(PURE_PATHS)


def test_pure_modules_have_no_io_clock_or_randomness():
    wrong = []
    for path, found in nodes().items():
        if pure(path):
            wrong += [f"{path} imports {name}" for name in imports(found) if name.split(".")[0] in IMPURE_MODULES]
            wrong += [f"{path}:{node.lineno} calls {name}" for name, node in calls(found) if name in IMPURE_CALLS]
    assert not wrong


@functools.cache
def error_classes() -> list[tuple[str, ast.ClassDef]]:
    """Every subclass of XosError with its file, found through base names until nothing new turns up."""
    classes = [(path, node) for path, found in nodes().items() for node in found if isinstance(node, ast.ClassDef)]
    names = {"XosError"}
    while True:
        found = [(path, node) for path, node in classes if any(dotted(base).split(".")[-1] in names for base in node.bases)]
        if names >= {node.name for _, node in found}:
            return found
        names |= {node.name for _, node in found}


def code_of(node: ast.ClassDef) -> str | None:
    for statement in node.body:
        targets = statement.targets if isinstance(statement, ast.Assign) else [statement.target] if isinstance(statement, ast.AnnAssign) else []
        if any(dotted(target) == "code" for target in targets) and isinstance(statement.value, ast.Constant):
            return str(statement.value.value)
    return None


def test_every_error_explains_itself():
    assert not [f"{path}: {node.name}" for path, node in error_classes() if not ast.get_docstring(node)]


SHARED_CODES = ("bad-document", "bad-image", "bad-message", "bad-token", "no-such-job")
"""Released programs know each of these codes for two errors, so neither can get another one."""


def test_every_error_has_a_code_of_its_own():
    codes: dict[str, list[str]] = {}
    for path, node in error_classes():
        if node.name != "RemoteError" and (code_of(node) or node.name != "Unreachable"):  # the peer's code, and an inherited one
            codes.setdefault(code_of(node) or "(none)", []).append(f"{path}: {node.name}")
    assert "(none)" not in codes, codes["(none)"]
    shared = {code: len(where) for code, where in codes.items() if len(where) > 1}
    assert shared == dict.fromkeys(SHARED_CODES, 2)


def documented(*prefixes: str) -> str:
    return "".join(text for path, text in generated.all_pages().items() if path.startswith(prefixes))


def commands() -> list[str]:
    """Every command as a person types it: `xos vo create`."""
    import typer.main

    from xtreemos.cli.__main__ import app

    def walk(command, words: str) -> Iterator[str]:
        inner = getattr(command, "commands", None)
        if not inner:
            yield words
        for name, child in (inner or {}).items():
            if not child.hidden:
                yield from walk(child, f"{words} {name}")

    return list(walk(typer.main.get_command(app), "xos"))


def test_every_command_is_documented():
    page = documented("reference/commands/")
    assert not [command for command in commands() if not re.search(rf"`{re.escape(command)}[`\s]", page)]


def test_every_error_is_documented():
    page = documented("reference/errors.md")
    assert not [node.name for _, node in error_classes() if (code := code_of(node)) and f"`{code}`" not in page]


def test_every_setting_is_documented():
    page = documented("reference/settings.md", "internals/variables.md")
    words = {n.value for found in nodes().values() for n in found if isinstance(n, ast.Constant) and isinstance(n.value, str)}
    assert not [word for word in sorted(words) if re.fullmatch(r"XOS_[A-Z_]+", word) and word not in page]


def test_every_test_that_the_documentation_names_is_there():
    tests = "".join(path.read_text() for path in Path(__file__).parent.rglob("test_*.py"))
    named = {name for page in (ROOT / "docs").rglob("*.md") for name in re.findall(r"`(test_\w+)`", page.read_text())}
    assert not [name for name in sorted(named) if f"def {name}(" not in tests]


def diary_of(page: str) -> list[str]:
    """Return the words of a page that tell of goals, commits, or the circumstances of single trials. Examples may have any words."""
    text = re.sub(r"```.*?```|`[^`\n ]* [^`\n]*`|`([^`\n]*)`", r" \1 ", page, flags=re.DOTALL)
    trials = r"\bgoals?\b|\b(?:load averages?|a load|the load) (?:of |was )?\d|\bin another run\b|\|[^|\n]*: (?:met|missed) \|"
    return ratchet.COMMIT.findall(text) + re.findall(trials, text, re.IGNORECASE)


def test_no_page_has_goals_commits_or_logs_of_trials():
    pages = [ROOT / "README.md", ROOT / "bench" / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
    found = {str(page.relative_to(ROOT)): words for page in pages if (words := diary_of(page.read_text()))}
    assert not found, "give the figure, its method and what bounds it; name releases by their numbers"


@pytest.mark.parametrize(
    ("line", "is_found"),
    [
        ("The goal is 2.", True),
        ("| large file | 2.06 | 3: missed |", True),
        ("Nodes of `1a2b3c4d` lack it.", True),
        ("Since 1a2b3c4d it works.", True),
        ("It took 9 s at a load average of 6.", True),
        ("It took 9 s in another run.", True),
        ("`load` is the one-minute load average.", False),
        ("Type `xos fs recover --backup 1a2b3c4d`.", False),
        ("```text\nsession 1a2b3c4d\n```", False),
    ],
)
def test_a_diary_in_a_page_is_found(line, is_found):
    assert bool(diary_of(line)) == is_found


def untested_claims(page: str, tests: str) -> Iterator[str]:
    """Yield the lines of a page that claim a restriction and name no existing test.

    A claim is a row of a table that has a column "cannot", or any other line with that word.
    """
    in_claims = False
    for line in page.splitlines():
        if not line.startswith("|"):
            in_claims = False
        cells = [cell.strip() for cell in line.strip("|").split("|")]
        if line.startswith("|") and "cannot" in cells:
            in_claims = True
        elif in_claims and not re.fullmatch(r"[|:\- ]+", line):
            named = re.findall(r"`(test_\w+)`", cells[-1])
            if not named or any(f"def {name}(" not in tests for name in named):
                yield line
        elif re.search(r"\bcannot\b", line):
            yield line


def test_every_claim_of_security_names_its_test():
    tests = "".join(path.read_text() for path in Path(__file__).parent.rglob("test_*.py"))
    untested = [line for page in SECURITY_PAGES for line in untested_claims(page.read_text(), tests)]
    assert not untested, "write each restriction as a row `| who | cannot | shown by |` that names its test, or list it as not stopped"


@pytest.mark.parametrize(
    ("line", "is_found"),
    [
        ("| a job | leave | `test_there` |", False),
        ("| a job | leave | |", True),
        ("| a job | leave | `test_there`, `test_gone` |", True),
        ("| `test_there` | leave | by design |", True),
        ("\nA job cannot leave.", True),
        ("\n| who | can |\n|---|---|\n| a job | leave |", False),
    ],
)
def test_a_claim_without_a_test_is_found(line, is_found):
    page = f"| who | cannot | shown by |\n|---|---|---|\n{line}\n"
    assert bool(list(untested_claims(page, "def test_there("))) == is_found


def test_every_promise_names_a_test_outside_the_soak():
    usual = {name for path in Path(__file__).parent.glob("t[0-5]_*/**/test_*.py") for name in outside_the_soak(path.read_text())}
    for pages in (SECURITY_PAGES, [ROOT / "docs" / "internals" / "guarantees.md"]):
        text = "\n".join(page.read_text() for page in pages)
        tables = re.findall(r"\| (?:shown by|test) \|\n.*\n((?:\|.*\n)+)", text)
        assert tables
        promises = {*"".join(tables).splitlines(), *re.findall(r"^.*`test_\w+`.*", text, re.MULTILINE)}
        assert not [line for line in sorted(promises) if usual.isdisjoint(re.findall(r"`(test_\w+)`", line))]


@pytest.mark.parametrize(
    ("line", "is_usual"),
    [
        ("@pytest.mark.root", True),
        ("@SOAK", False),
        ("pytestmark = [pytest.mark.root, SOAK(case='a')]", False),
        ("@pytest.mark.parametrize('n', [1, pytest.param(2, marks=SOAK)])", True),
        ("@pytest.mark.parametrize('n', [pytest.param(2, marks=SOAK)])", False),
    ],
)
def test_a_test_that_only_the_soak_runs_is_found(line, is_usual):
    assert bool(outside_the_soak(f"{line}\ndef test_it(): ...".replace("SOAK", "pytest.mark.soak"))) == is_usual


def swallows(handler: ast.ExceptHandler) -> bool:
    """Tell whether a handler hides everything: bare, or `except Exception` with nothing in it."""
    if handler.type is None:
        return True
    return dotted(handler.type) in {"Exception", "BaseException"} and all(isinstance(s, (ast.Pass, ast.Continue)) for s in handler.body)


def used_names(node: ast.AST) -> list[str]:
    """`module.name` for an attribute of a plain name, and for each name of a `from` import."""
    if isinstance(node, ast.ImportFrom):
        return [f"{node.module}.{alias.name}" for alias in node.names]
    return [dotted(node)] if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) else []


def banned(path: str, nodes: list[ast.AST]) -> Iterator[str]:
    for name, node in calls(nodes):
        if name == "time.sleep" and not path.startswith(tuple(SLEEP_ALLOWED)):
            yield f"{path}:{node.lineno} sleeps: wait for a condition, or say in SLEEP_ALLOWED why there is none"
        if name in {"os.system", "os.popen", "eval", "yaml.load"} or (name in {"exec", "pickle.loads", "pickle.load"} and path not in CODE_ALLOWED):
            yield f"{path}:{node.lineno} calls {name}"
        shell = [k.value for k in node.keywords if k.arg == "shell" and name.startswith(("subprocess.", "asyncio."))]
        if shell and not (isinstance(shell[0], ast.Constant) and shell[0].value is False):
            yield f"{path}:{node.lineno} uses a shell"
    for node in nodes:
        if path != "foundation/portable.py" and (lacking := [name for name in used_names(node) if LACKING.fullmatch(name)]):
            yield f"{path}:{node.lineno} uses {lacking[0]}, which conda-forge's Python lacks: use foundation/portable.py"
        if isinstance(node, ast.ExceptHandler) and swallows(node):
            yield f"{path}:{node.lineno} swallows exceptions"


def test_no_banned_calls():
    assert not [line for path, found in nodes().items() for line in banned(path, found)]


@pytest.mark.parametrize(
    "code", ["import time\ntime.sleep(1)", "try: x()\nexcept: y()", "try: x()\nexcept Exception: pass", "subprocess.run('x', shell=True)", "eval('1')"]
)
def test_the_ban_catches(code):
    assert list(banned("x.py", list(ast.walk(ast.parse(code)))))


@pytest.mark.parametrize("code", ["os.pidfd_open(1)", "from os import memfd_create", "fcntl.F_SEAL_GROW"])
def test_the_ban_catches_what_some_pythons_lack(code):
    assert list(banned("x.py", list(ast.walk(ast.parse(code)))))


def test_allowed_sleeps_are_still_there():
    sleeping = [path for path, found in nodes().items() if any(name == "time.sleep" for name, _ in calls(found))]
    assert all(any(path.startswith(place) for path in sleeping) for place in SLEEP_ALLOWED)


def tracked() -> list[Path]:
    done = subprocess.run(["git", "-C", ROOT, "ls-files", "-z"], capture_output=True, check=False)
    if done.returncode:
        pytest.skip("not a git checkout")
    return [ROOT / name for name in done.stdout.decode().split("\0") if name and (ROOT / name).is_file()]


@pytest.mark.needs("git")
def test_no_registry_host_in_any_file():
    hosts = [host.replace("./", "/").encode() for host in REGISTRY_HOSTS]
    texts = {path: path.read_bytes().lower() for path in tracked()}
    assert not [f"{path.relative_to(ROOT)}: {host.decode()}" for path, text in texts.items() for host in hosts if host in text]


@pytest.mark.needs("git")
def test_what_may_only_shrink_does():
    """Long functions, circles of imports, chains of classes, fields that others assign, pages that tell dates and commits."""
    accepted = ratchet.recorded()
    grown = {name: size for name, size in ratchet.measure().items() if size > accepted.get(name, 0)}
    assert not grown, "mend it, or run `python tools/ratchet.py --accept` and say why in the commit"


def test_chains_of_classes_and_foreign_fields_are_found_across_modules():
    modules = {
        "a.py": "class XosError(Exception): ...\nclass Top:\n    size: int\ndef grow(top): top.size += 1",
        "b/c.py": "from xtreemos.a import Top, XosError\nclass Middle(Top): ...\nclass Bad(XosError): ...\nclass Worse(Bad): ...",
        "d.py": "from xtreemos.b import c\nclass Low(c.Middle[int]): ...\ndef cut(top, thread): top.size, thread.daemon = 0, True",
    }
    parsed = {path: ast.parse(text) for path, text in modules.items()}
    assert ratchet.chains(parsed) == {"classes above: d.py::Low": 2}
    assert ratchet.foreign_fields(parsed) == {"assigns fields of other modules: d.py": 1}


def test_no_test_syncs_all_file_systems():
    """It would save what a test beside it is about to lose with the power: see `kits.fsgrid.sync_mount`."""
    assert not [path.name for path in Path(__file__).parent.glob("t[0-9]_*/**/*.py") if "os.sync()" in path.read_text()]


@pytest.mark.needs("git")
def test_no_source_cites_what_a_clone_lacks():
    absent = re.compile(r"\b(?:DESIGN|HOUSE-[A-Z]+)\.md|\bnotes/[\w-]+\.md|\.\./shared\b")
    assert not [str(path.relative_to(ROOT)) for path in tracked() if absent.search(path.read_text(errors="replace"))]


def test_every_test_has_a_tier():
    here = Path(__file__).parent
    stray = [str(p.relative_to(here)) for p in here.rglob("test_*.py") if p != Path(__file__) and not re.match(r"t\d_", p.relative_to(here).parts[0])]
    assert not stray


def test_dependencies_are_pinned():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    pins = {re.sub(r"[-_.]+", "-", line.partition("==")[0]).lower() for line in (ROOT / "constraints.txt").read_text().splitlines()}
    wanted = [*project["project"]["dependencies"], *(line for group in project["dependency-groups"].values() for line in group)]
    names = [re.split(r"[<>=!~\[; ]", line)[0] for line in wanted]  # they have bounds
    assert not [name for name in names if re.sub(r"[-_.]+", "-", name).lower() not in pins]
    assert not [line for line in (ROOT / "constraints.txt").read_text().splitlines() if "://" in line or "@" in line]


def test_lint_and_types_are_clean():
    """tools/test.sh ran them before pytest and tells us here, so that the closing line of the run is true."""
    failed = os.environ.get("XOS_FAILED_CHECKS")  # a local: pytest would print the whole environment
    assert not failed, "see the top of the output"


def test_the_package_comes_from_this_checkout():
    spec = importlib.util.find_spec("xtreemos")
    assert spec is not None
    assert Path(str(spec.origin)).is_relative_to(SRC)


def test_the_records_of_a_mount_are_assigned_by_their_owners_only():
    mount = {path.removeprefix("xtreemfs/client/"): tree for path, tree in trees().items() if path.startswith("xtreemfs/client/")}
    classes = {node.name: (path, node) for path, tree in mount.items() for node in ast.walk(tree) if isinstance(node, ast.ClassDef)}
    owners: dict[str, set[str]] = {}
    for name in ("Attributes", "FolderNames", "KernelView", "KnownLength", "Opened"):
        path, node = classes[name]
        slots = next(s.value for s in node.body if isinstance(s, ast.Assign) and dotted(s.targets[0]) == "__slots__")
        for field in ast.literal_eval(slots):
            owners.setdefault(field, set()).add(path)
    wrong = []
    for path, tree in mount.items():
        stored = [node for node in ast.walk(tree) if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)]
        fields = {dotted(node.target) for node in ast.walk(tree) if isinstance(node, ast.AnnAssign)}  # of records of its own
        # `cache/pages.py` drives what `cache/kernel.py` keeps of pages.
        may = path == "cache/pages.py"
        foreign = [n for n in stored if not may and dotted(n.value) != "self" and n.attr not in fields and path not in owners.get(n.attr, {path})]
        wrong += [f"{path}:{node.lineno} assigns {dotted(node)}" for node in foreign]
    assert not wrong
