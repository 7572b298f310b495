"""The first and the later starts of a job in an image, beside Apptainer and a plain `xos run`.

The image has this machine's Python and compiler, and further files of /usr up to the size. A registry serves it on the loopback of n1.
The job is a Python that imports json, asyncio, sqlite3 and ssl. Apptainer comes from conda-forge, and pulls and runs on n1 as root.
Each round has a new lab, so that nothing is cached.
"""

from __future__ import annotations

import argparse
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

from kits import images
from kits.grid import Grid, own_lab
from results import OUT, Results, recording

APPTAINER = OUT / "apptainer"
PLACE = "/var/tmp/bench"
REF = "127.0.0.1:5000/bench/large:1"
PYTHON = Path("/usr/bin/python3").resolve()
JOB = "/usr/bin/python3 -c 'import json, asyncio, sqlite3, ssl'"
STARTS = 10


def files_below(*folders: Path) -> Iterator[Path]:
    return (path for folder in folders for path in sorted(folder.rglob("*")) if path.is_file() and not path.is_symlink())


def content(size_bytes: int) -> list[images.Entry]:
    """Return the entries of the image."""
    library = Path("/usr/lib", PYTHON.name)
    entries = [images.link("bin", "usr/bin"), images.link("usr/bin/sh", "dash"), *images.programs("dash", "python3")]
    entries += images.libraries(*map(str, library.glob("lib-dynload/*.so")))
    left = size_bytes
    for path in files_below(library, Path("/usr/lib/gcc"), Path("/usr/include"), Path("/usr/share"), Path("/usr/local")):
        if left <= 0:
            break
        status = path.stat()
        entries.append(images.file(str(path), path.read_bytes(), status.st_mode & 0o777, int(status.st_mtime)))
        left -= status.st_size
    return entries


def seconds(lab: Grid, script: str, **how: object) -> float:
    """Return how long a script takes, less the way into the lab. A failed command fails the benchmark."""
    return int(lab.out(f"set -e; began=$(date +%s%N); {script} >&2; echo $(($(date +%s%N) - began))", **how)) / 1e9


def measure(lab: Grid, results: Results) -> None:
    imported_s = seconds(lab, f"xos image add {REF}")
    first_s = seconds(lab, f"xos run --node n2 --image {REF} -- {JOB}")
    peer = (
        f"PATH={APPTAINER}/bin:$PATH APPTAINER_CACHEDIR={PLACE}/cache apptainer -q exec --no-privs --no-https docker://{REF} {JOB}"
    )
    results.add("images", "from the registry to the first result", "XtreemOS", "s", imported_s + first_s)
    results.add("images", "from the registry to the first result", "Apptainer", "s", seconds(lab, peer, user=None))
    results.add("images", "first start on a node, after the import", "XtreemOS", "s", first_s)
    for title, job in (("a shell", "/bin/sh -c :"), ("Python", JOB)):
        for way, option in (("XtreemOS", f"--image {REF}"), ("without an image", "")):
            start = f"xos run --node n2 {option} -- {job}"
            seconds(lab, f"{start}; {start}")  # warm up
            results.add(
                "images", f"later start of {title}", way, "s", seconds(lab, f"for n in $(seq {STARTS}); do {start}; done") / STARTS
            )


def count_requests(lab: Grid, tasks: int) -> None:
    """Print how many requests an array sends to the registry."""
    log = lab.file("n1", f"{PLACE}/registry.log")
    before = log.read_text().count("GET /v2/")
    array_s = seconds(lab, f"xos wait $(xos sub --image {REF} --count {tasks} -- /bin/sh -c :)")
    print(f"{tasks} tasks took {array_s:.0f} s, and sent the registry {log.read_text().count('GET /v2/') - before} requests.")


def main() -> None:
    """Entry point."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=1000, help="Python needs about 60")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--tasks", type=int, default=0, help="also count the requests of an array of this size to the registry")
    chosen = parser.parse_args()
    if not APPTAINER.exists():
        subprocess.run(["micromamba", "create", "-q", "-y", "-p", APPTAINER, "-c", "conda-forge", "apptainer"], check=True)
    layer = images.layer(content(chosen.megabytes * 10**6))
    copy = f"{images.tool('skopeo')} --insecure-policy copy -q --dest-tls-verify=false oci:{PLACE}/oci:1 docker://{REF}"
    with recording(chosen, image_mb=len(layer) // 10**6) as results:
        for _round in range(chosen.rounds):
            with own_lab(f"images{os.getpid()}", "--nodes", "2", "--core", "1", is_patient=True) as lab:
                images.write_layout(lab.file("n1", PLACE) / "oci", "1", [layer])
                with images.registry(lab, PLACE):
                    seconds(lab, copy, user=None)
                    measure(lab, results)
                    if chosen.tasks:
                        count_requests(lab, chosen.tasks)


if __name__ == "__main__":
    main()
