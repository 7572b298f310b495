"""Turns the OCI configuration of a full node's sandbox into what an ordinary user can start. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

Config = dict[str, Any]

_PATH_OPTIONS: Final = ("--fifo", "--input", "--cwd")
_PATH_VARIABLES: Final = ("HOME", "PATH", "PWD")


def _mount(entry: Config) -> Config:
    """In a user namespace a bind must include the mounts below it, and a new sysfs needs a network namespace."""
    if entry["type"] == "sysfs":
        return entry | {"type": "bind", "source": "/sys", "options": ["rbind", "rro"]}
    if "bind" not in entry["options"]:
        return entry
    kept = [new for old, new in (("ro", "rro"), ("private", "rprivate")) if old in entry["options"]]
    return entry | {"options": ["rbind", "rnosuid", "rnodev", *kept]}


def in_user_namespace(config: Config, *, uid: int, gid: int, oom_score: int) -> Config:
    """Return the sandbox with one uid, the machine's network and no control group. The arguments are those of the caller."""
    process, user = config["process"], config["process"]["user"]
    linux = {name: value for name, value in config["linux"].items() if name not in ("resources", "cgroupsPath")}
    linux |= {
        "namespaces": [{"type": kind} for kind in ("user", "pid", "mount", "ipc", "uts")],  # init's kill(-1) needs `pid`
        "uidMappings": [{"containerID": user["uid"], "hostID": uid, "size": 1}],
        "gidMappings": [{"containerID": user["gid"], "hostID": gid, "size": 1}],
    }
    return config | {
        "process": process | {"user": user | {"additionalGids": []}, "oomScoreAdj": max(oom_score, process["oomScoreAdj"])},
        "mounts": [_mount(entry) for entry in config["mounts"] if entry["type"] != "cgroup"],
        "hooks": {},
        "linux": linux,
    }


def _outside(path: str, binds: Mapping[str, str]) -> str:
    place = max((place for place in binds if f"{path}/".startswith(f"{place}/")), key=len, default="")
    return binds[place] + path[len(place) :] if place else path


def plain_order(config: Config) -> bytes:
    """Return init's arguments and environment for `native/tether.c`, with the machine's paths in place of the sandbox's."""
    args = config["process"]["args"][1:]
    args, encoding = (args[1:], "latin-1") if args[0] == "--latin-1" else (args, "utf-8")
    binds = {one["destination"]: one["source"].encode().decode(encoding) for one in config["mounts"] if one["type"] == "bind"}
    for at in range(args.index("--")):
        if args[at] in _PATH_OPTIONS:
            args[at + 1] = _outside(args[at + 1], binds)
    args = [_outside(word, binds) if word.startswith("/run/xos/app/") else word for word in args]  # as for --notify
    env = dict(variable.split("=", 1) for variable in config["process"]["env"])
    for name in env.keys() & _PATH_VARIABLES:
        env[name] = ":".join(_outside(path, binds) for path in env[name].split(":"))
    return "".join(f"{word}\0" for word in (len(args), *args, *map("=".join, env.items()))).encode(encoding)
