"""For tests of backups in a lab: a volume with every kind of file, a description of a tree, and an S3 server on a node's loopback."""

from __future__ import annotations

import contextlib
import json
import shlex
from collections.abc import Iterator
from typing import Any

import pytest

from kits.checkout import ROOT
from kits.grid import Grid, until

MINIO = ROOT / "build/s3/bin/minio"
needs_s3 = pytest.mark.skipif(not MINIO.exists(), reason="needs MinIO, which `make dev` installs if micromamba is there")
PASSWORD, KEY_ID, KEY = "pass word 7361", "key-id-4410", "secret-key-90817"
SECRETS = f"RESTIC_PASSWORD={PASSWORD}\nAWS_ACCESS_KEY_ID={KEY_ID}\nAWS_SECRET_ACCESS_KEY={KEY}\nAWS_DEFAULT_REGION=us-east-1\n"
S3 = "s3:http://127.0.0.1:9123/volumes"
S3_FOLDER = "/var/tmp/s3"

FILL = """
set -e
chmod 750 . && setfacl -m u:bob.demo:rwx -d -m u:bob.demo:rwx . && setfacl -m u:bob.demo:rwx .
mkdir -p sub/empty && echo plain text 5512 > sub/a && ln sub/a hard && ln -s /etc/shadow link && mkfifo fifo
head -c 3000000 /dev/urandom > big && echo odd > $'odd name\\n\\xc3\\xa4' && echo closed > closed && chmod 0400 closed
setfattr -n user.note -v kept big && touch -d '2020-02-02 02:02:02.5' big
"""
DESCRIBE = r"""
find . -mindepth 1 -not -type d -printf '%p %y %m %u %g %n %s %T@ %l\n' | sort; find . -type d -printf '%p %m %u %g\n' | sort
find . -type f -print0 | sort -z | xargs -0 sha256sum
find . -not -type l -print0 | sort -z | xargs -0 getfacl; getfattr -n user.note big
"""


def write_secrets(grid: Grid, node: str = "n1") -> None:
    """Write the secrets file at its default place."""
    grid.out("mkdir -p /etc/xtreemos && umask 077 && cat > /etc/xtreemos/backup.env", user=None, node=node, stdin=SECRETS.encode())


def has_ended(grid: Grid, sid: str, *, user: str, node: str) -> bool:
    """Tell whether the fabric has refused a login. The lab may have logged its member in again since."""
    printed = grid.sh("cd /; xos whoami --json", user=user, node=node).stdout
    return bool(printed) and (json.loads(printed)["revoked"] or json.loads(printed)["sid"] != sid)


def as_root(grid: Grid, words: str, node: str = "n1") -> Any:
    """Run `xos fs WORDS --json`, which must succeed."""
    return json.loads(grid.out(f"xos fs {words} --json", user=None, node=node, timeout_s=180))


def described(grid: Grid, folder: str, user: str = "alice") -> str:
    """Return names, bytes, owners, modes, times, links and ACLs of what `FILL` has made."""
    return grid.out(f"set -e -o pipefail; cd {shlex.quote(folder)}; {DESCRIBE}", user=user)


@contextlib.contextmanager
def s3_server(grid: Grid) -> Iterator[str]:
    """Serve `S3_FOLDER` of n1 on its loopback; gives the repository."""
    settings = f"MINIO_ROOT_USER={KEY_ID} MINIO_ROOT_PASSWORD={KEY} MINIO_UPDATE=off MINIO_BROWSER=off"
    server = f"{MINIO} server --quiet --address 127.0.0.1:9123 --certs-dir {S3_FOLDER}-certs {S3_FOLDER}"
    pid = int(grid.out(f"{settings} setsid {server} </dev/null >{S3_FOLDER}.log 2>&1 & echo $!", user=None))
    try:
        ready = "curl -fsS --noproxy '*' http://127.0.0.1:9123/minio/health/cluster"
        until(lambda: grid.sh(ready, user=None).returncode == 0, "the S3 server", 60)
        yield S3
    finally:
        grid.out(f"kill {pid}; tail --pid {pid} -s 0.1 -f /dev/null", user=None)
