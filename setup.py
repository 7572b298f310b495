"""What pyproject.toml cannot say: where a C compiler is, the native programs are built into the wheel; else it is of Python alone.

Most are linked statically. The others decide which glibc the wheel's tag demands; XOS_SYSROOT names an older one to build them against.
"""

from __future__ import annotations

import functools
import os
import re
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

from setuptools import setup
from setuptools.command.bdist_wheel import bdist_wheel
from setuptools.command.build_py import build_py
from setuptools.dist import Distribution

SOURCES = Path(__file__).parent / "src/xtreemos/native"
PYTHON_FRONT = "#!python\nfrom xtreemos.cli.front import run\n\nrun()\n"  # the installer puts its Python there
LIBRARY = ("-shared", "-fPIC", "-fvisibility=hidden")  # the C library is its program's own
BINDINGS = {"drmaa": "libdrmaa.so.1.0", "saga": "libxossaga.so.1"}
CARRIER = ("-pie", "-fPIE", "-Wl,-rpath,$ORIGIN")  # they load OpenSSL, which the packages put beside them
SHORT = {"xsub": "sub", "xps": "ps", "xkill": "kill", "xwait": "wait"}


@functools.cache
def compiles() -> bool:
    """Tell whether this machine can link a static program, for a system and a processor that the native programs support."""
    if os.environ.get("XOS_PORTABLE"):  # `make client`
        return False
    trial = [compiler(), "-static", "-x", "c", "-", "-o", "/dev/null"]
    source = b"""#include <sys/signalfd.h>
        #if defined __ANDROID__ || !(defined __x86_64__ || defined __aarch64__)
        #error only the client runs here
        #endif
        int main(void) { return 0; }"""
    return (
        shutil.which(trial[0]) is not None and subprocess.run(trial, input=source, capture_output=True, check=False).returncode == 0
    )


def has_xxhash() -> bool:
    """Tell whether the header of xxHash 0.8 or newer is installed. Without it there is no pager, and migration has no pre-copy."""
    source = b"#include <xxhash.h>\nchar is_new[XXH_VERSION_NUMBER >= 800 ? 1 : -1];"
    trial = [compiler(), "-fsyntax-only", "-x", "c", "-"]
    return subprocess.run(trial, input=source, capture_output=True, check=False).returncode == 0


def compiler() -> str:
    """Return the C compiler's name, there or not."""
    return "gcc" if shutil.which("gcc") else "cc"


def dynamic_options() -> list[str]:
    """Return the compiler's last options for a dynamically linked file."""
    options = ["-Werror=implicit-function-declaration", "-Wl,-z,defs,--as-needed"]
    options += ["-ldl", "-lpthread", "-lrt"]  # separate libraries before glibc 2.34
    if root := os.environ.get("XOS_SYSROOT"):  # Debian's compilers search their own directories before a sysroot
        options += [f"--sysroot={root}", f"-isystem{root}/usr/include"]
        options += [f"-B{root}/usr/lib64", f"-L{root}/usr/lib64", f"-L{root}/lib64"]
    return options


def platform_of(native: Path) -> str:
    """Return the tag of the oldest systems on which these files load, without the processor."""
    dynamic = [*native.rglob("*.so"), *native.glob("*-carrier")]
    minors = [int(minor) for path in dynamic for minor in re.findall(rb"\0GLIBC_2\.(\d+)", path.read_bytes())]
    return f"manylinux_2_{max(17, *minors)}" if minors else "linux"


def build(name: str, target: Path, *kind: str) -> None:
    """Compile a program, or another kind, as tools/setup.sh does."""
    target.parent.mkdir(parents=True, exist_ok=True)
    options = [*kind, *dynamic_options()] if kind else ["-static", *(["-pthread"] if name == "pager" else [])]
    subprocess.run([compiler(), "-O2", "-s", "-Wall", str(SOURCES / f"{name}.c"), "-o", str(target), *options], check=True)
    target.chmod(0o755)


def build_bindings(native: Path) -> None:
    """Make the prefix `c` for users' programs. It is a folder of its own, because their search path must not include our OpenSSL."""
    for folder in ("include", "lib"):
        shutil.copytree(SOURCES / "bindings" / folder, native / "c" / folder, dirs_exist_ok=True)
    for name, soname in BINDINGS.items():
        library = native / "c/lib" / soname
        build(f"bindings/{name}", library, *LIBRARY, f"-Wl,-soname,{soname}")
        shutil.copy(library, library.with_name(soname.partition(".")[0] + ".so"))  # a wheel has no links
    shutil.copy(native / "c/lib/libdrmaa.so", native)


class Modules(build_py):
    """The modules, and beside them what `foundation.tools.native` looks for."""

    def run(self) -> None:
        if shutil.which("npm"):  # else `xos console` says how to fetch its libraries, unless the sources have brought them
            subprocess.run([sys.executable, "-I", str(SOURCES.parent / "console/assets.py")], check=True)
        if not self.editable_mode and (built := Path(self.build_lib) / "xtreemos").exists():
            shutil.rmtree(built)  # setuptools would pack the modules that an earlier build in this checkout has left
        super().run()
        if compiles() and not self.editable_mode:
            earlier = [f"earlier/{source.stem}" for source in SOURCES.glob("earlier/*.c")]
            for name in ("init", "part", "sshfront", "sync", "tether", "xsave", *earlier, *(["pager"] if has_xxhash() else [])):
                build(name, Path(self.build_lib) / "xtreemos/native" / name)
            build("ghost", Path(self.build_lib) / "xtreemos/native/xos")  # for jobs, wherever the command is installed
            for name in ("node", "session", "packet"):
                build(f"carrier/{name}", Path(self.build_lib) / f"xtreemos/native/{name}-carrier", *CARRIER)
            for name in ("private-crun.sh", "prefixed.c"):  # for `xos install-tools`
                shutil.copy(Path(__file__).parent / "tools/packaging" / name, Path(self.build_lib) / "xtreemos/native")
            build_bindings(Path(self.build_lib) / "xtreemos/native")
            for name in ("criu", "restore", "catch", "view", "shm", "tunnel"):
                build(f"preload/{name}", Path(self.build_lib) / f"xtreemos/native/libxos{name}.so", "-shared", "-fPIC")


class Commands(Distribution().get_command_class("build_scripts")):
    """`xos` and its short names; the fast front of native/ghost.c starts Python only where it must."""

    def run(self) -> None:
        folder = Path(self.build_dir)
        folder.mkdir(parents=True, exist_ok=True)
        if compiles():
            build("ghost", folder / "xos")
        else:
            (folder / "xos").write_text(PYTHON_FRONT)
        for name, verb in SHORT.items():
            (folder / name).write_text(f'#!/bin/sh\nexec "${{0%/*}}/xos" {verb} "$@"\n')


class Wheel(bdist_wheel):
    """Any Python 3; with native programs, a Linux of this processor whose C library they can use."""

    def get_tag(self) -> tuple[str, str, str]:
        machine = sysconfig.get_platform().rpartition("-")[2]
        native = Path(self.get_finalized_command("build_py").build_lib) / "xtreemos/native"
        return "py3", "none", f"{platform_of(native)}_{machine}" if compiles() else "any"


setup(scripts=["src/xtreemos/native/ghost.c"], cmdclass={"build_py": Modules, "build_scripts": Commands, "bdist_wheel": Wheel})
