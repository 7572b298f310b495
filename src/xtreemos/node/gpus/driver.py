"""The files of NVIDIA's driver that a job in an image needs, since they must have the version of the node's kernel module.

Of a CDI file only the mounts are read. Its hooks are never run: they would work as root on the files of a stranger's image.
"""

from __future__ import annotations

import dataclasses
import logging
import os
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

from xtreemos.foundation.jobd.sandbox import Bind, SandboxSpec
from xtreemos.images.environment import DRIVER_FOLDERS
from xtreemos.node.gpus.probe import CHECKPOINT_TOOL, PROGRAMS, Nvml, run_tool

log = logging.getLogger(__name__)

LIBRARIES: Final = DRIVER_FOLDERS["LD_LIBRARY_PATH"]
TOOLS: Final = DRIVER_FOLDERS["PATH"]
CDI_FOLDERS: Final = (Path("/run/cdi"), Path("/etc/cdi"))
_TOOLS: Final = ("nvidia-smi", "nvidia-debugdump", CHECKPOINT_TOOL)
_TOP: Final = os.path.dirname(LIBRARIES)
_COMPANIONS: Final = {
    "libnvidia-nvvm70.so.4": LIBRARIES,
    "nvoptix.bin": LIBRARIES,
    "nvidia.icd": f"{_TOP}/opencl",
    "nvidia_icd.json": f"{_TOP}/vulkan",
    "10_nvidia.json": f"{_TOP}/egl",
}
"""The driver's files that lack its version in their names, each with its directory in the sandbox."""
DATA_FOLDERS: Final = (
    "/usr/share/nvidia",
    "/etc/OpenCL/vendors",
    "/etc/vulkan/icd.d",
    "/usr/share/vulkan/icd.d",
    "/usr/share/glvnd/egl_vendor.d",
)
_REGISTRATIONS: Final = {
    "OCL_ICD_VENDORS": f"{_TOP}/opencl/",
    "VK_DRIVER_FILES": f"{_TOP}/vulkan/nvidia_icd.json",
    "VK_ICD_FILENAMES": f"{_TOP}/vulkan/nvidia_icd.json",
    "__EGL_VENDOR_LIBRARY_FILENAMES": f"{_TOP}/egl/10_nvidia.json",
}
"""The variables by which an image's vendor-neutral loaders find the driver."""


class _Mount(msgspec.Struct, rename="camel"):
    host_path: str


class _Edits(msgspec.Struct):
    mounts: list[_Mount] = []


class _Cdi(msgspec.Struct, rename="camel"):
    kind: str
    container_edits: _Edits = msgspec.field(default_factory=_Edits)


def _listed(text: bytes, name: object, *, is_yaml: bool = False) -> list[Path]:
    try:
        cdi = msgspec.yaml.decode(text, type=_Cdi) if is_yaml else msgspec.json.decode(text, type=_Cdi)
    except msgspec.DecodeError as error:
        log.warning("%s is no CDI file: %s", name, error)
        return []
    return [Path(one.host_path) for one in cdi.container_edits.mounts] if cdi.kind == "nvidia.com/gpu" else []


def _of_cdi(folders: Iterable[Path]) -> list[Path]:
    """Return the files that NVIDIA's toolkit names now, or else those in the stored CDI files."""
    if toolkit := shutil.which("nvidia-ctk", path=PROGRAMS):
        out, trouble = run_tool([toolkit, "cdi", "generate", "--format", "json"])
        if not trouble:
            return _listed(out, "the output of nvidia-ctk")
        log.warning("nvidia-ctk: %s", trouble)
    named = (file for folder in folders for file in sorted(folder.glob("*")) if file.suffix in (".json", ".yaml"))
    files = (file for file in named if os.access(file, os.R_OK) and file.is_file())
    return [path for file in files for path in _listed(file.read_bytes(), file, is_yaml=file.suffix == ".yaml")]


def find_driver(nvml: Nvml, cdi_folders: Iterable[Path] = CDI_FOLDERS) -> tuple[Bind, ...]:
    """Return the mounts that show the driver in an image, each library under all the names that it has on the node. It blocks.

    Only libraries that carry the driver's version count, and `_COMPANIONS`. They are NVIDIA's own and run with old C libraries,
    unlike the distribution's, such as libEGL. Where CDI names none, as after an upgrade, they are taken from the folder of NVML.
    """
    if not nvml.cards:
        return ()
    listed, ending = [path for path in _of_cdi(cdi_folders) if path.is_file()], f".so.{nvml.driver}"
    libraries = [path.resolve() for path in listed if path.resolve().name.endswith(ending)]
    libraries = libraries or [path.resolve() for path in sorted(Path(nvml.library).parent.glob(f"lib*{ending}")) if path.is_file()]
    shown: dict[str, Path] = {}
    for library in libraries:
        names = library.parent.glob(f"{library.name.partition('.so')[0]}.so*")
        for name in sorted(path.name for path in names if os.path.realpath(path) == str(library)):
            shown.setdefault(f"{LIBRARIES}/{name}", library)
    if cuda := shown.get(f"{LIBRARIES}/libcuda.so.1"):
        shown.setdefault(f"{LIBRARIES}/libcuda.so", cuda)  # Triton links against this name
    usual = [Path(folder, name) for folder in (os.path.dirname(nvml.library), *DATA_FOLDERS) for name in _COMPANIONS]
    for path in (*listed, *usual):
        if path.name in _COMPANIONS and path.is_file():
            shown.setdefault(f"{_COMPANIONS[path.name]}/{path.name}", path.resolve())
    for name in _TOOLS:
        if tool := next((str(path) for path in listed if path.name == name), None) or shutil.which(name, path=PROGRAMS):
            shown[f"{TOOLS}/{name}"] = Path(tool).resolve()
    return tuple(Bind(str(source), target, writable=False) for target, source in shown.items())


def with_driver(sandbox: SandboxSpec, driver: tuple[Bind, ...]) -> SandboxSpec:
    """Return the sandbox of an image in which the node's driver overrules the image's own copy."""
    env = {name: path for name, path in _REGISTRATIONS.items() if any(str(bind.target).startswith(path) for bind in driver)}
    env |= dict(sandbox.env)
    env |= {name: ":".join(filter(None, [folder, env.get(name)])) for name, folder in DRIVER_FOLDERS.items()}
    return dataclasses.replace(sandbox, work=(*sandbox.work, *driver), env=tuple(env.items()))
