"""The first and the later starts of a job in an image of 1 GB, beside Apptainer and a plain `xos run`.

The image has this machine's Python and compiler, and further files of /usr up to the size. A registry serves it on the loopback of n1.
The job is a Python that imports json, asyncio, sqlite3 and ssl. Apptainer comes from conda-forge, and pulls and runs on n1 as root.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
from collections.abc import Iterator
from pathlib import Path

from kits import images
from kits.grid import Grid, own_lab

APPTAINER = Path(__file__).resolve().parents[1] / "build/bench/apptainer"
PLACE = "/var/tmp/bench"
REF = "127.0.0.1:5000/bench/large:1"
PYTHON = Path("/usr/bin/python3").resolve()
JOB = "/usr/bin/python3 -c 'import json, asyncio, sqlite3, ssl'"
STARTS = 20
TASKS = 1000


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
    """Return how long a script takes, less the way into the lab."""
    return int(lab.out(f"began=$(date +%s%N); {script} >&2; echo $(($(date +%s%N) - began))", timeout_s=1800, **how)) / 1e9


def measure(lab: Grid, rounds: int) -> None:
    imported_s = seconds(lab, f"xos image add {REF}")
    first_s = seconds(lab, f"xos run --node n2 --image {REF} -- {JOB}")
    peer = f"PATH={APPTAINER}/bin:$PATH APPTAINER_CACHEDIR={PLACE}/cache apptainer -q exec --no-https docker://{REF} {JOB}"
    peer_s = seconds(lab, peer, user=None)
    print("| | XtreemOS | beside | Ratio |\n|---|---|---|---|")
    print(
        f"| import, once for the grid; beside Apptainer's pull and start | {imported_s:.1f} s | {peer_s:.1f} s | {imported_s / peer_s:.2f} |"
    )
    print(f"| first start on a fresh node; beside the same | {first_s:.2f} s | {peer_s:.1f} s | {first_s / peer_s:.3f} |")
    for title, job in (("`true`", "/bin/sh -c :"), ("Python", JOB)):
        loops = [f"for n in $(seq {STARTS}); do xos run --node n2 {option} -- {job}; done" for option in (f"--image {REF}", "")]
        samples = [[seconds(lab, loop) / STARTS * 1000 for loop in loops] for _ in range(1 + rounds)][1:]
        ours, plain = map(statistics.median, zip(*samples, strict=True))
        print(f"| later start of {title}; beside a plain `xos run` | {ours:.1f} ms | {plain:.1f} ms | {ours / plain:.2f} |")
    log = lab.file("n1", f"{PLACE}/registry.log")
    before = log.read_text().count("GET /v2/")
    array_s = seconds(lab, f"xos wait $(xos sub --image {REF} --count {TASKS} -- /bin/sh -c :)")
    print(f"\n{TASKS} tasks took {array_s:.0f} s, and sent the registry {log.read_text().count('GET /v2/') - before} requests.")


def main() -> None:
    """Entry point."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=5)
    chosen = parser.parse_args()
    if not APPTAINER.exists():
        subprocess.run(["micromamba", "create", "-q", "-y", "-p", APPTAINER, "-c", "conda-forge", "apptainer"], check=True)
    with own_lab(f"images{os.getpid()}", "--nodes", "2", "--core", "1") as lab:
        place, layer = lab.file("n1", PLACE), images.layer(content(chosen.megabytes * 10**6))
        print(f"The image has {len(layer) // 10**6} MB.", flush=True)
        images.write_layout(place / "oci", "1", [layer])
        with images.registry(lab, PLACE):
            copy = f"{images.tool('skopeo')} --insecure-policy copy -q --dest-tls-verify=false oci:{PLACE}/oci:1 docker://{REF}"
            seconds(lab, copy, user=None)
            measure(lab, chosen.rounds)


if __name__ == "__main__":
    main()
