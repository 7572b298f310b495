"""One story is typed at a real terminal into a plain bash and into the grid shell, on four nodes of two sites; both must show the same.

It is the tutorial's, without the words `xos run`.
"""

from __future__ import annotations

import os
import re

import pytest

from kits.grid import PROMPT, Grid, Shell, until

CATALOGUE = "far sort uniq sleep vi tr wc seq gzip head gcc sh --on node!=n1"
STORY = r"""
sh -c 'exit 7'; echo "exit code $?"
no-such-program; echo "exit code $?"
printf '#include <stdio.h>\nint main(void) { puts("compiled"); return 42; }\n' > answer.c
gcc -o answer answer.c; ./answer; echo "exit code $?"; md5sum answer
echo 'int main(void) { return x; }' > bad.c; gcc -fno-diagnostics-color bad.c; echo $?
mkdir work; (cd work; sh -c 'echo made in ${PWD##*/} > where.txt'); cat work/where.txt
seq 100000 | sed 's/.*\(.\)$/\1/' | sort | uniq -c | head -3
seq 3 | while read n; do sleep 0.01; echo round $n; done
echo "there are $(seq 5 | wc -l) lines"; tr a-z A-Z <<< 'here string'
for n in 1 2 3; do seq $n > $n.txt; gzip -n $n.txt & done 2>/dev/null; wait 2>/dev/null; zcat *.gz | wc -l
find . -name '*.c' -exec wc -l {} \; | sort; ls *.c | xargs wc -c
diff <(seq 3) <(seq 4 | sort); echo ${PIPESTATUS[@]}
sh -c 'echo out; echo err >&2' >both 2>&1; cat both; yes | head -1; echo ${PIPESTATUS[@]}
sh -c 'kill -9 $$'; echo $?
printf 'all: a b\na b:\n\tseq 2 > $@\n' > Makefile; make -sj16; cat a b
"""

pytestmark = pytest.mark.soak(case="shell-story")


def tell(grid: Grid, shell: Shell, folder: str) -> list[str]:
    shell.do(f"mkdir {folder}; cd {folder}; set +m")
    shown = [shell.do(line) for line in STORY.strip().splitlines()]
    shell.do("set -m")
    shell.sendline("vi hello.txt")
    shell.expect_exact('hello.txt" ')
    shell.send("ihello\x1b:wq\r")
    shell.answer()
    shell.sendline("sh -c 'echo what do you say?; read word; echo you said $word'")
    shell.expect_exact("say?\r")
    shell.sendline("something")
    shown += [shell.answer().strip(), shell.do("cat hello.txt")]
    shell.sendline("sleep 1000")
    until(lambda: any(grid.sh("pgrep -fx 'sleep 1000'", user=None, node=f"n{n}").stdout for n in ((1,) if folder == "near" else (2, 3, 4))), "it runs")
    shell.sendcontrol("z")
    shell.expect("Stopped")
    shell.sync()
    shown += [shell.do(line) for line in ("jobs", "ps -o state=,args= -p $(jobs -p)", "bg", "kill %1; wait %1 2>/dev/null; echo $?")]
    return [re.sub(r"(?m)^\[\d\].*(\d{2,}|Done.*|Terminated.*)\n", "", text) for text in shown]


@pytest.mark.timeout(600)
def test_the_grid_shell_shows_what_bash_shows():
    grid = Grid(f"story{os.getpid()}")
    try:
        grid.lab("up", "--nodes", "4", "--sites", "2", "--core", "1", timeout_s=400)
        grid.out(f"mkdir -p .config/xtreemos; echo '{CATALOGUE}' >.config/xtreemos/catalogue")
        plain, ours = Shell(grid), Shell(grid)
        ours.do(f"PS1='{PROMPT[:3]}''{PROMPT[3:]}' xos shell bash --norc --noediting")
        far = [re.subn(r"xos: \w+ ran as a job on node n[234]; .*\n", "", text) for text in tell(grid, ours, "far")]
        assert [text for text, _ in far] == tell(grid, plain, "near")
        assert [count for _, count in far[:5]] == [1, 0, 0, 0, 1]  # the programs that failed
        assert {row["node"] for row in grid.ps()} == {"n2", "n3", "n4"}
        for shell in (plain, ours):
            shell.end()
    finally:
        grid.lab("down")
