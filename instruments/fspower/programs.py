"""Everyday programs that go on until their input ends, and check what they did. Each prints a line when it is ready, waits for one, and prints one with each turn."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import NamedTuple

from instruments.fsprograms import COUNTER, SOURCE

PATH = ":".join([*map(str, Path("/usr/lib/postgresql").glob("*/bin")), "/usr/local/bin:/usr/bin:/bin"])


class Program(NamedTuple):
    """Scripts for `bash -e`, in a folder of the grid; `$LOCAL` is one on the machine's own disk."""

    name: str
    tool: str
    first: str
    turn: str
    last: str = ""

    def script(self, folder: str) -> str:
        """Return all of it."""
        return f"""
export PATH={PATH} FILES=10 ROUNDS=3 GIT_CONFIG_GLOBAL=/dev/null LOCAL=$(mktemp -d)
exec 3<&0 </dev/null 4>&1 >&2
mkdir {folder}; cd {folder}
{self.first}
turns=0; echo $turns >&4; read -u 3
until read -t 0 -u 3; do
{self.turn}
turns=$((turns + 1)); echo $turns >&4
done
{self.last}
cd /; rm -rf {folder} $LOCAL
"""


_LOCAL_SOURCE = f"cd $LOCAL\n{SOURCE}\ncd - >/dev/null"
_POSTGRES = r"""
initdb -N -D pg -A trust >initdb.log
begin() { pg_ctl -D pg -w -t 200 -o "-k $LOCAL -h ''" -l pg.log start >/dev/null; }
begin
trap 'pg_ctl -D pg -m immediate stop >/dev/null || true' EXIT
export PGHOST=$LOCAL PGDATABASE=postgres
pgbench -q -i 2>/dev/null
"""
_POSTGRES_LAST = r"""
if grep -E 'PANIC|FATAL|ERROR' pg.log; then exit 1; fi
pg_ctl -D pg -m immediate stop >/dev/null
begin
test "$(psql -Atc 'select count(*) from pgbench_history')" = $((turns * 10))
test "$(psql -Atc 'select (select sum(abalance) from pgbench_accounts) = (select sum(delta) from pgbench_history)')" = t
pg_ctl -D pg -t 200 -m fast stop >/dev/null
trap - EXIT
"""

PROGRAMS = (
    Program("tar x", "tar", f"{_LOCAL_SOURCE}; tar -C $LOCAL -cf $LOCAL/src.tar src", "tar xf $LOCAL/src.tar; diff -r $LOCAL/src src; rm -r src"),
    Program(
        "git clone", "git",
        f"{_LOCAL_SOURCE}; (cd $LOCAL/src; git init -q; git add .; git -c user.name=a -c user.email=a@example.org commit -qm one)",
        'git clone -q $LOCAL/src; git -C src fsck --strict; test -z "$(git -C src status --porcelain)"; rm -rf src',
    ),
    Program(
        "sqlite", "sqlite3", "sqlite3 count.db 'create table t(n); insert into t values(0); create table log(what)'", COUNTER,
        """test "$(sqlite3 count.db 'pragma integrity_check; select n from t' | xargs)" = "ok $((turns * ROUNDS))" """,
    ),
    Program("PostgreSQL", "initdb", _POSTGRES, "pgbench -n -c 2 -t 5 >/dev/null", _POSTGRES_LAST),
    Program("make", "make", f"FILES=3\n{SOURCE}", "make -s -C src; src/prog; make -q -C src; rm src/prog src/*.o src/*/*.o"),
)  # fmt: skip


def installed() -> list[Program]:
    """Return those that this machine has."""
    return [program for program in PROGRAMS if shutil.which(program.tool, path=PATH)]
