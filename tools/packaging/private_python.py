"""private_python.py ENVIRONMENT TREE: copies a conda environment's Python into the package's tree, with its libraries and licences.

It runs no program of the environment, which may be for another processor.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

SSL_ADDITION = Path(__file__).resolve().parents[2] / "packaging/ssl-addition.txt"
UNUSED = shutil.ignore_patterns(
    *("__pycache__", "site-packages", "config-3*", "*.orig", "test", "_test*", "_ctypes_test*", "_xxtest*", "xx*"),
    *("idlelib", "tkinter", "_tkinter*", "turtle*", "curses", "_curses*", "readline.*.so"),
)


def needed_by(programs: list[Path]) -> set[str]:
    """Return the names of the libraries that these ELF files link."""
    listed = subprocess.check_output(["env", "LC_ALL=C", "readelf", "--dynamic", *programs], text=True)
    return set(re.findall(r"\(NEEDED\).*\[(.+)\]", listed))


def copy_libraries(environment: Path, tree: Path, programs: list[Path]) -> None:
    """Copy every library of the environment that the programs need, directly or not."""
    for name in needed_by(programs):
        source, target = environment / "lib" / name, tree / "lib" / name
        if source.exists() and not target.exists():
            shutil.copy(source, target)
            copy_libraries(environment, tree, [target])


def copy_licences(environment: Path, tree: Path) -> None:
    """Give each conda package of which the tree has a file a directory with its version and licence."""
    for path in environment.glob("conda-meta/*.json"):
        package = json.loads(path.read_text())
        if not any((tree / name).is_file() for name in package["files"]):
            continue
        folder = tree / "licenses/conda-forge" / package["name"]
        folder.mkdir(parents=True)
        (folder / "VERSION").write_text("{name} {version} {build}\nLicence: {license}\n".format_map(package))
        for texts in Path(package["extracted_package_dir"]).glob("*/licenses"):
            shutil.copytree(texts, folder, dirs_exist_ok=True)


def main(environment: Path, tree: Path) -> None:
    interpreter = (environment / "bin/python").resolve()
    standard = tree / "lib" / interpreter.name
    shutil.copytree(environment / "lib" / interpreter.name, standard, ignore=UNUSED)
    (standard / "site-packages").mkdir()
    with (standard / "ssl.py").open("a") as module:
        module.write(SSL_ADDITION.read_text())
    (tree / "bin").mkdir()
    # A cluster's modules set PYTHONHOME for another Python. Users' programs need the variable, and no option ignores it alone.
    (tree / "bin/python").write_bytes(interpreter.read_bytes().replace(b"PYTHONHOME", b"OWN_PYHOME"))
    (tree / "bin/python").chmod(0o755)
    (tree / "pyvenv.cfg").write_text("include-system-site-packages = false\n")  # keeps a user's ~/.local out
    programs = [tree / "bin/python", *standard.glob("lib-dynload/*.so")]
    subprocess.run(["strip", "--strip-unneeded", *programs], check=True)
    copy_libraries(environment, tree, programs)
    copy_licences(environment, tree)


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
