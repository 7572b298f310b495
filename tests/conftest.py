"""What holds for every test: cheap tiers first, a clean environment, no log warning unsaid, no process left over."""

from __future__ import annotations

import contextlib
import gc
import logging
import os
import re
import signal
import sys
import time
import uuid
import warnings
from collections import defaultdict
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from kits import deadline, levels, privileges, skips, timeouts
from kits.durations import Durations
from kits.repeats import Repeats

# A busy machine is no finding: speed is measured by bench, and the per-test timeout still holds. The examples of a test are the same each
# time, or a submission would be refused for what was there before it; with XOS_EXPLORE they are new ones.
settings.register_profile(
    "house",
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    print_blob=True,
    derandomize="XOS_EXPLORE" not in os.environ,
)
settings.load_profile("house")

RUN_MARK = f"XOS_TEST_RUN={uuid.uuid4().hex}"
LEFTOVER_GRACE_S = 30.0
AGAIN_S = 10.0  # a test that does not end although its time is over is interrupted every so often


def pytest_addoption(parser):
    parser.addoption("--level", choices=levels.LEVELS, help="run only the tests of `make test` or of `make test-extended`")
    parser.addoption("--repeat-failed", action="store_true", help="run a failed file of real-machine tests once more")
    parser.addoption("--deadline", type=float, help="start no extended test after this time, in seconds since 1970")


def pytest_configure(config):
    config.addinivalue_line("markers", "log_warnings(pattern): log lines of warning level or above that match are expected")
    config.pluginmanager.register(Durations(config), "xos-durations")
    config.pluginmanager.register(Repeats(config), "xos-repeats")
    if config.getoption("deadline"):
        config.pluginmanager.register(deadline, "xos-deadline")
    if privileges.missing():
        config.pluginmanager.register(privileges, "xos-privileges")
    elif os.environ.get("CI"):
        config.pluginmanager.register(skips, "xos-skips")
    for name in ("XOS_GRID", "XOS_AGENT_DIR"):  # a grid of the person who runs the tests must not be touched
        os.environ.pop(name, None)
    name, _, value = RUN_MARK.partition("=")
    os.environ[name] = value
    os.umask(0o022)
    # A script's `make test &` ignores INT and QUIT, `nohup make test` HUP, and children would inherit that; a handler they do not.
    for number in signal.valid_signals() - {signal.SIGPIPE, signal.SIGXFSZ}:  # these two are Python's own affair
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, lambda *_: None)
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config, log):
    from kits.lanes import Lanes

    return Lanes(config, log) if config.getvalue("dist") == "loadgroup" else None


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_collection():
    """Collect without the garbage collector, and keep it from what was collected: thousands of tests are a burden that never goes."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def _files_with(items: list[pytest.Function], lab: str) -> set[Path]:
    """Return the files that use a lab of t5_system/conftest.py."""
    return {item.path for item in items if levels.tier(item) == "t5" and lab in item.fixturenames and not hasattr(item.module, lab)}


def _uses_second_lab(path: Path) -> bool:
    return path.name.startswith("test_fs_") or path.parent.name in {"install", "libraries"}


def pytest_ignore_collect(collection_path, config):
    """The extended level has only real-machine tests, so its workers need not import the other tiers."""
    tier = re.match(r"(t\d)_", collection_path.name)
    return True if tier and tier[1] not in levels.REAL_TIERS and config.getoption("level") == "extended" else None


def pytest_itemcollected(item):
    levels.mark_cited(item)


def pytest_collection_modifyitems(config, items):
    if level := config.getoption("level"):
        config.hook.pytest_deselected(items=[item for item in items if levels.level(item) != level])
        items[:] = [item for item in items if levels.level(item) == level]
    longest: dict[Path, float] = defaultdict(float)  # by file
    for item in items:
        if levels.tier(item) == "t5" and (bound := item.get_closest_marker("timeout")):
            longest[item.path] = max(longest[item.path], bound.args[0])
    # The files that share a lab form one group, so that the lab starts once and each test finds the same history in every run.
    sharing = dict.fromkeys(_files_with(items, "unlike"), "unlike") | dict.fromkeys(_files_with(items, "grid"), "shared")
    if level == "extended":  # one group would take longer than all other files together take on the other workers
        sharing |= {path: "shared-second" for path in _files_with(items, "grid") if _uses_second_lab(path)}
    # Within a tier the order is pytest's; of the last one the long groups come first, or the end would be one worker's alone.
    items.sort(key=lambda item: (levels.tier(item), item.path not in sharing, -longest[item.path], levels.tier(item) == "t5" and item.path.name))
    for item in items:  # the tests of a file share fixtures: one after the other, in their order
        group = sharing.get(item.path, item.path.stem)
        item.add_marker(pytest.mark.xdist_group(f"{'waits' if item.get_closest_marker('waits') else levels.tier(item)}-{group}"))


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer():
    """Let pytest-timeout strike again until the test is over: the first time may end in a `with` that waits for a process that hangs as well."""
    done = yield
    signal.setitimer(signal.ITIMER_REAL, signal.getitimer(signal.ITIMER_REAL)[0], AGAIN_S)
    return done


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    """Stop the clock of pytest-timeout while a report is made: what it raises there would end the whole run, not the test."""
    with timeouts.paused():
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_exception_interact(node):
    """Keep the clock of pytest-timeout, which it stops for good at a failure: the clean-up after one is what is most likely to hang."""
    strike, (left_s, _) = signal.getsignal(signal.SIGALRM), signal.getitimer(signal.ITIMER_REAL)
    try:
        return (yield)
    finally:
        if left_s and not node.config.getoption("usepdb"):
            signal.signal(signal.SIGALRM, strike)
            signal.setitimer(signal.ITIMER_REAL, max(left_s, AGAIN_S), AGAIN_S)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    """What a failed test left open is closed without a word: its frames keep it, and it would be the failure of whichever test comes next."""
    failed = item.session.testsfailed
    try:
        return (yield)
    finally:
        if item.session.testsfailed != failed:
            for name in {"last_type", "last_value", "last_exc", "last_traceback"} & vars(sys).keys():
                delattr(sys, name)
            with warnings.catch_warnings():
                warnings.simplefilter("ignore", ResourceWarning)
                gc.collect()


@pytest.fixture(autouse=True)
def _no_unexpected_log_warning(request, caplog):
    """A warning of ours that the test does not expect fails it."""
    yield
    expected = [mark.args[0] for mark in request.node.iter_markers("log_warnings")]
    records = [record for phase in ("setup", "call") for record in caplog.get_records(phase)]
    for record in records:
        text = record.getMessage()
        ours = record.name.split(".")[0] == "xtreemos"
        if ours and record.levelno >= logging.WARNING and not any(re.search(pattern, text) for pattern in expected):
            pytest.fail(f"unexpected {record.levelname} in the log of {record.name}: {text}", pytrace=False)


def _ancestors() -> set[int]:
    found, pid = set(), os.getpid()
    while pid > 0:
        found.add(pid)
        pid = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
    return found


def _leftovers() -> dict[int, str]:
    """Processes that carry this run's mark in their environment and are not on the way to us."""
    found = {}
    for folder in Path("/proc").glob("[0-9]*"):
        try:
            if RUN_MARK.encode() in (folder / "environ").read_bytes().split(b"\0"):
                found[int(folder.name)] = (folder / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")[:100]
        except OSError:
            continue  # gone meanwhile, or not ours to look at
    return {pid: words for pid, words in found.items() if pid not in _ancestors()}


@pytest.fixture(autouse=True, scope="session")
def _no_process_left_over():
    """At the end of the run nothing that a test started is alive; what is gets killed and named."""
    yield
    end_s = time.monotonic() + LEFTOVER_GRACE_S
    while (left := _leftovers()) and time.monotonic() < end_s:
        time.sleep(0.1)
    for pid in left:
        with contextlib.suppress(ProcessLookupError):  # it ended just now
            os.kill(pid, signal.SIGKILL)
    assert not left, f"processes left over by tests: {left}"


@pytest.fixture
def kept_decoders():
    """Return how to count the connections of `fabric.rpc` whose buffers are still there; the garbage collector is off."""
    from xtreemos.foundation.ipc.frames import Decoder

    gc.collect()
    gc.disable()

    def count():
        return sum(isinstance(one, Decoder) for one in gc.get_objects())

    before = count()  # what an earlier test holds is not meant
    yield lambda: count() - before
    gc.enable()
