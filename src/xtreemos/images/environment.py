"""The environment and the command line of a job in an image. Pure.

The caller's variables describe the caller's software, so the image's variables override them. `--env` overrides both.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Final

from xtreemos.images.model import Config

DEFAULT_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
DRIVER_FOLDERS: Final = {"LD_LIBRARY_PATH": "/run/xos/driver/lib", "PATH": "/run/xos/driver/bin"}
"""Where a job with a GPU has the node's driver, by the variable that begins with the directory."""
_SIF_SCRIPTS: Final = "/.singularity.d/env"
_DROPPED: Final = frozenset({"PYTHONPATH", "PYTHONHOME", "VIRTUAL_ENV"})
_OF_SOFTWARE: Final = frozenset({
    "JAVA_HOME", "CUDA_HOME", "CUDA_PATH", "ROCM_PATH", "R_HOME", "GOROOT", "CC", "CXX", "FC",
    "SSL_CERT_FILE", "SSL_CERT_DIR", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE",
    "OCL_ICD_VENDORS", "VK_DRIVER_FILES", "VK_ICD_FILENAMES", "__EGL_VENDOR_LIBRARY_FILENAMES",
})  # fmt: skip
"""These name files of the caller's system, which the image lacks, unless they lead into the job's home or a volume."""
_IDENTITY: Final = frozenset({"HOME", "USER", "LOGNAME"})


def environment(plain: Mapping[str, str], config: Config, *, fixed: Collection[str], xos_folder: str) -> dict[str, str]:
    """Return the variables of a job in an image.

    Args:
        plain: the variables that the job would have without an image.
        config: the image's configuration.
        fixed: the names in `plain` that keep their values: those of `--env`, and those that the node has set.
        xos_folder: the directory of `xos`, which ends PATH.
    """
    if config.is_capture:  # the caller's variables describe this very software
        return dict(plain)
    env = {name: value for name, value in plain.items() if name not in _DROPPED and not name.startswith("CONDA_")}
    seen = (f"{plain.get('HOME')}/", "/xos/")
    env = {name: value for name, value in env.items() if name not in _OF_SOFTWARE or value.startswith(seen)}
    env |= {"PYTHONNOUSERSITE": "1", "SHELL": "/bin/sh", "PATH": DEFAULT_PATH}
    env |= {name: value for name, value in config.env if name not in _IDENTITY and not name.startswith("XOS_")}
    env["PATH"] += f":{xos_folder}"
    return env | {name: plain[name] for name in fixed if name in plain}


def command(argv: Sequence[str], config: Config, *, fixed: Collection[str], xos_folder: str) -> tuple[str, ...]:
    """Return the command line of a job in an image. The arguments are those of `environment`.

    Apptainer keeps an image's variables in shell scripts, which often activate conda or Spack. So a shell in the job reads them, and
    then becomes the program. The script names the fixed variables and contains none of their values, which may be secrets.

    The variables of a Dockerfile stand there as defaults, `export A="${A:-value}"`, so the caller's values are unset first.
    """
    if not config.sif_shell:
        return tuple(argv)
    names = sorted(name for name in {*fixed, *_IDENTITY} if name.isascii() and name.isidentifier())
    kept, of_docker = (
        "|".join(["''", "[0-9]*", "*[!A-Za-z0-9_]*", "XOS_*", "PATH", *names]),
        f"{_SIF_SCRIPTS}/10-docker2singularity.sh",
    )
    overrides = f"{xos_folder.rpartition('/')[0]}/overrides"  # `aem.folders.OVERRIDES`
    lines = [
        *(f'xos_kept_{name}="${name}"' for name in names),
        f"[ ! -f {of_docker} ] || while IFS='= ' read -r xos_word xos_name xos_value || [ -n \"$xos_word\" ]; do",
        f'case "$xos_name" in {kept}) ;; *) [ "$xos_word" != export ] || unset "$xos_name" ;; esac; done <{of_docker}',
        f'xos_read() {{ for xos_file in {_SIF_SCRIPTS}/*.sh; do [ ! -f "$xos_file" ] || . "$xos_file"; done; }}',
        "xos_read </dev/null >&2",
        f'case ":$PATH:" in *:{xos_folder}:*) ;; *) PATH="$PATH:{xos_folder}" ;; esac',
        f'case ":$PATH:" in *:{overrides}:*) ;; *) PATH="{overrides}:$PATH" ;; esac',
        *(f'{name}="$xos_kept_{name}"' for name in names),
        *(
            f'[ ! -d {folder} ] || case "${name}:" in {folder}:*) ;; *) export {name}="{folder}${{{name}:+:${name}}}" ;; esac'
            for name, folder in DRIVER_FOLDERS.items()
        ),
        'exec "$@"',
    ]
    return config.sif_shell, "-c", "\n".join(lines), "xos", *argv
