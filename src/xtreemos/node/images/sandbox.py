"""Turns the sandbox of a plain job into one that shows an image in place of the node's software."""

from __future__ import annotations

import contextlib
import dataclasses
import grp
import hashlib
import os
from collections.abc import Collection
from pathlib import Path

from xtreemos.aem.definition import legacy
from xtreemos.aem.folders import with_overrides
from xtreemos.foundation.jobd import sandbox
from xtreemos.foundation.jobd.sandbox import Bind, SandboxSpec, SystemTree
from xtreemos.foundation.network.resolver import choose_resolver
from xtreemos.foundation.util.atomic_files import write_atomically
from xtreemos.images.environment import command, environment
from xtreemos.images.selection import SOFTWARE
from xtreemos.node.images.model import Opened
from xtreemos.node.images.service import Places
from xtreemos.node.jobs.app_folder import INNER_FOLDER

XOS_FOLDER = f"{INNER_FOLDER}/bin"


def account_files(name: str, uid: int, home: str, gids: Collection[int]) -> dict[str, str]:
    """Return the texts of /etc/passwd and /etc/group for a user's jobs. It blocks, since the node's user database names the groups."""
    groups = ["root:x:0:", "nogroup:x:65534:", f"{name}:x:{uid}:"]
    for gid in gids:
        with contextlib.suppress(KeyError):  # programs show its number
            groups += [] if gid == uid else [f"{grp.getgrgid(gid).gr_name}:x:{gid}:{name}"]
    users = [
        "root:x:0:0:root:/root:/bin/sh",
        "nobody:x:65534:65534:nobody:/:/bin/sh",
        f"{name}:x:{uid}:{uid}:{Path(home).name}:{home}:/bin/sh",
    ]
    return {"passwd": "\n".join(users) + "\n", "group": "\n".join(groups) + "\n"}


def in_image(
    plain: SandboxSpec, places: Places, opened: Opened, *, accounts: dict[str, str], fixed: Collection[str]
) -> SandboxSpec:
    """Return the sandbox with the image, and make its root directory. `fixed`: see `environment`."""
    binds = [one for one in plain.work if one.target != "/etc/passwd"]  # an image does not show the node's accounts
    layout = opened.layout.clear_of([plain.home, *(one.target or one.source for one in binds)])
    is_capture = opened.config.is_capture
    taken = {*SOFTWARE, *layout.folders, *layout.files, *dict(layout.links)}
    system = SystemTree(
        folders=(*layout.folders, *layout.files),
        links=(*layout.links, *sandbox.RUN_LINKS),
        devices=plain.system.devices,
        source=str(places.mountpoint / opened.slot),
        files=layout.files,
        of_node=tuple(path for path in plain.system.folders if is_capture and path not in taken),
        empty=plain.system.empty,
        ways=plain.system.ways,
    )
    folder = places.roots / opened.slot / hashlib.sha256(repr((layout, accounts)).encode()).hexdigest()[:16]
    if not (folder / "made").exists():
        sandbox.make_root(folder / "root", system)
        for name, text in accounts.items():
            write_atomically(folder / name, text.encode(), 0o644)
        (folder / "made").touch()
    ours = {name: str(folder / name) for name in accounts} | {"hosts": "/etc/hosts", "resolv.conf": choose_resolver()}
    etc = (Bind(os.path.realpath(path), f"/etc/{name}", writable=False) for name, path in ours.items() if os.path.isfile(path))
    env = environment(dict(plain.env), opened.config, fixed=fixed, xos_folder=XOS_FOLDER)
    if "PATH" in env and "PATH" not in fixed:
        env["PATH"] = with_overrides(env["PATH"])
    argv = command(plain.argv, opened.config, fixed=fixed, xos_folder=XOS_FOLDER)
    if not opened.config.has_sh:
        argv = legacy.without_shell(argv, sandbox.INNER_INIT)
    # Of two binds with one target the later counts, so a hook's /etc/hosts stays.
    work = (*etc, *binds)
    hidden = plain.hidden if is_capture else ()  # with any other image, no directory of the node is left to hide
    return dataclasses.replace(
        plain, argv=argv, system=system, root=str(folder / "root"), work=work, env=tuple(env.items()), hidden=hidden
    )
