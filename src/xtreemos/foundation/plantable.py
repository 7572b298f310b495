"""Finds paths at which another account could put files. Workers of `futures` get this code alone, so it imports nothing of ours."""

import os


def is_plantable(path: str, links_left: int = 40) -> bool:
    """Tell whether an absolute path passes a name in a world-writable folder that is missing, or another account's."""
    folder, names = "/", path.split("/") if path.startswith("/") else []
    for at, name in enumerate(names):
        step, is_open = os.path.normpath(os.path.join(folder, name)), False
        try:
            is_open = name not in ("", ".", "..") and bool(os.stat(folder).st_mode & 0o002)
            if is_open and os.lstat(step).st_uid not in (0, os.getuid()):
                return True
            if os.path.islink(step):
                return not links_left or is_plantable(os.path.join(folder, os.readlink(step), *names[at + 1 :]), links_left - 1)
        except OSError:
            return is_open
        folder = step
    return False
