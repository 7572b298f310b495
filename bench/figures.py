"""`make figures`: write docs/performance.md and the README's figures from one run of `make bench`.

The prose is in `templates/`. The run's results are kept in `published.json`, which can be given in place of a run after a change of
the prose. A run is refused unless it is complete, of full size, and from one idle machine.
"""

from __future__ import annotations

import argparse
import dataclasses
import json
import re
import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

import jinja2
import msgspec

import report
from instruments.soak.runner import RECORD, Progress, latest_run
from results import IDLE_LOAD_MAX, OUT, ROOT, Results
from stats import Figure, three
from suite import CASES

PAGE, README, PUBLISHED = "docs/performance.md", "README.md", "bench/published.json"
TEMPLATES = Path(__file__).with_name("templates")
ROUNDS_MIN = 3
OURS = ("xos", "Xtreem")
"""How the names of our own contenders begin."""
MARKED = re.compile(r"(<!-- figures: (\w+) -->).*?(<!-- end -->)", re.DOTALL)

Run = dict[str, Results]
"""The results of each case, by its name."""


class Refused(Exception):
    """The run cannot be published. The text has one line for each reason."""


def load(source: Path) -> tuple[Run, list[str]]:
    """Return the results in a run's folder or in a published file, and the faults that only the runner knows."""
    if source.is_file():
        return msgspec.json.decode(source.read_bytes(), type=Run), []
    if not (source / RECORD).exists():
        raise Refused(f"there is no run of `make bench` in {source}")
    progress = msgspec.json.decode((source / RECORD).read_bytes(), type=Progress)
    paths = {name: source / f"{name}.json" for name in progress.outcomes}
    run = {name: msgspec.json.decode(path.read_bytes(), type=Results) for name, path in paths.items() if path.exists()}
    faults = [f"{name}: {outcome.result}" for name, outcome in progress.outcomes.items() if outcome.result != "passed"]
    return run, ["this is a quick run", *faults] if progress.short else faults


def faults_of(run: Run, names: Sequence[str]) -> Iterator[str]:
    """Yield the reasons why results are unfit to be published as those of the named cases."""
    yield from (f"{name}: there are no results" for name in names if name not in run)
    if len({results.hardware for results in run.values()}) > 1:
        yield "the results are from different machines"
    for name, results in run.items():
        if max(results.loads) > IDLE_LOAD_MAX:
            before, after = results.loads
            yield f"{name}: the machine was not idle: its processors were {before:.0%} busy before, and {after:.0%} after"
        if any(len(figure.samples) < ROUNDS_MIN for figure in results.figures):
            yield f"{name}: a figure has fewer than {ROUNDS_MIN} rounds"


class Figures:
    """The figures of a run, as the templates ask for them. A name that was not measured raises Refused."""

    def __init__(self, run: Run) -> None:
        self._all = [figure for results in run.values() for figure in results.figures]

    def pick(self, table: str, rows: Mapping[str, str] | None = None, contenders: Mapping[str, str] | None = None) -> list[Figure]:
        """Return a table's figures. A mapping selects rows or contenders, orders them, and gives them their titles."""
        found = [figure for figure in self._all if figure.table == table]
        if not found:
            raise Refused(f"the run has no table {table!r}")
        for field, titles in (("contender", contenders), ("row", rows)):
            if titles:
                groups = report.grouped(found, lambda figure, field=field: getattr(figure, field))
                if missing := [name for name in titles if name not in groups]:
                    raise Refused(f"the table {table!r} has no {field} {missing[0]!r}")
                found = [dataclasses.replace(one, **{field: title}) for name, title in titles.items() for one in groups[name]]
        return found

    def one(self, table: str, row: str, contender: str) -> Figure:
        return self.pick(table, {row: row}, {contender: contender})[0]

    def median(self, table: str, row: str, contender: str) -> str:
        return report.median_text(self.one(table, row, contender))

    def fastest(self, table: str, row: str, titles: Mapping[str, str] | None = None, without: Collection[str] = ()) -> str:
        """Return the name and the median of a row's fastest peer, such as `NFS: 1.20 s`. `without` are no peers."""
        peers = [one for one in self.pick(table, {row: row}) if not one.contender.startswith(OURS) and one.contender not in without]
        if not peers:
            raise Refused(f"the table {table!r} has no peer in the row {row!r}")
        best = min(peers, key=lambda figure: figure.median if figure.unit == "s" else -figure.median)
        return f"{(titles or {}).get(best.contender, best.contender)}: {report.median_text(best)}"

    def times(self, table: str, contender: str, other: str) -> str:
        """Return the smallest and the largest ratio of two contenders' medians over the rows of a table."""
        ours = self.pick(table, contenders={contender: contender})
        ratios = [figure.median / self.one(table, figure.row, other).median for figure in ours]
        return f"{three(min(ratios))} to {three(max(ratios))}"


def environment(run: Run, templates: Path) -> jinja2.Environment:
    """Return the templates, with the names that they may use."""
    figures, first = Figures(run), next(iter(run.values()))
    found = jinja2.Environment(
        loader=jinja2.FileSystemLoader(templates), undefined=jinja2.StrictUndefined, keep_trailing_newline=True
    )
    found.filters |= {"listed": report.listed, "crossed": report.crossed, "thousands": "{:,}".format}
    found.globals |= {
        "run": run,
        "sizes": {name: results.sizes for name, results in run.items()},
        "hardware": first.hardware,
        "versions": {name: version for results in run.values() for name, version in results.versions.items()},
        "pick": figures.pick,
        "median": figures.median,
        "fastest": figures.fastest,
        "times": figures.times,
    }
    return found


def pages(run: Run, readme: str, templates: Path = TEMPLATES) -> dict[str, str]:
    """Return the page and the README by their paths. Each variable of the README's template replaces the text between its markers."""
    found = environment(run, templates)
    parts = {name: text for name, text in vars(found.get_template("readme.md.j2").module).items() if not name.startswith("_")}
    if unmatched := parts.keys() ^ {name for _begin, name, _end in MARKED.findall(readme)}:
        raise Refused(f"the README's markers differ from its template's variables: {', '.join(sorted(unmatched))}")
    return {
        PAGE: found.get_template("performance.md.j2").render(),
        README: MARKED.sub(lambda match: f"{match[1]}{parts[match[2]]}{match[3]}", readme),
    }


def as_json(run: Run) -> str:
    """Return a run as JSON with one line for each figure."""
    text = json.dumps(msgspec.to_builtins(run), ensure_ascii=False)
    return text.replace('{"table": ', '\n  {"table": ').replace("}]}, ", "}]},\n") + "\n"


def publish(source: Path, names: Sequence[str], root: Path = ROOT, templates: Path = TEMPLATES) -> None:
    """Write the page, the README and the results below `root`. Refused: nothing was written."""
    run, faults = load(source)
    if faults := [*faults, *faults_of(run, names)]:
        raise Refused("\n".join(faults))
    run = {name: run[name] for name in names}
    texts = pages(run, (root / README).read_text(encoding="utf-8"), templates) | {PUBLISHED: as_json(run)}
    for path, text in texts.items():
        (root / path).write_text(text, encoding="utf-8")


def main() -> int:
    """Entry point."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("run", nargs="?", type=Path, help=f"a folder of build/bench (default: the latest), or {PUBLISHED}")
    parser.add_argument("--draft", action="store_true", help="only print the pages, even of a quick run or a busy machine")
    options = parser.parse_args()
    source = options.run or latest_run(OUT)
    try:
        if options.draft:
            print(*pages(load(source)[0], (ROOT / README).read_text(encoding="utf-8")).values())
        else:
            publish(source, [case.name for case in CASES])
            print(f"figures: wrote {PAGE}, {README} and {PUBLISHED}")
    except Refused as refusal:
        print(f"figures: nothing was written.\n{refusal}", file=sys.stderr)
        print('`make bench CONTINUE=1 CASE="a b"` repeats cases of the latest run.', file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
