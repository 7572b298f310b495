"""The grid shell on the shared grid: programs go without the words `xos run`, and look as if they had not."""

from __future__ import annotations

import re
import shlex

import pytest

from kits.grid import PROMPT, until

CATALOGUE = "far hostname factor sleep cut --on node==n2"
SETUP = f"mkdir -p .config/xtreemos; echo '{CATALOGUE}' >.config/xtreemos/catalogue"
CALLERS = {
    "name": "hostname", "path": "/usr/bin/hostname", "exec": "(exec hostname)", "no environment": "env -i /bin/hostname", "dash": "dash -c hostname",
    "login shell": "bash -lc hostname", "zsh": "zsh -fc hostname", "fish": "fish -Nc hostname", "xargs": "echo -s | xargs hostname",
    "find": r"find . -maxdepth 0 -exec /usr/bin/hostname \;", "make": "make -sf <(printf 'all:\\n\\t/usr/bin/hostname\\n')",
    "timeout": "timeout 30 nohup setsid -w hostname", "script": "printf '#!/bin/sh\\nhostname' >script; chmod +x script; ./script",
    "subprocess": "python3 -c 'import subprocess; subprocess.run([\"hostname\"])'", "system": "python3 -c 'import os; os.system(\"'\\''hostname'\\''\")'",
    "perl": "perl -e 'exec \"hostname\"'", "far": "far --node n2 uname -n",
}  # fmt: skip


@pytest.fixture(scope="module", autouse=True)
def _catalogue(grid):
    grid.out(SETUP)
    yield
    grid.kill_all()
    grid.out("rm -rf .config/xtreemos/catalogue .config/xtreemos/taught script")


def in_shell(grid, script: str, **how) -> str:
    return grid.out(f"xos shell -c {shlex.quote(script)}", **how)


@pytest.mark.story
def test_a_program_of_the_catalogue_goes_however_it_is_called(grid):
    script = "\n".join(f"echo {name}: $( {call})" for name, call in CALLERS.items())
    assert in_shell(grid, script) == "".join(f"{name}: n2\n" for name in CALLERS)


def test_what_is_tied_to_this_machine_stays_and_nothing_shows_in_the_environment(grid):
    script = """
        near hostname; near sh -c hostname; (cd /tmp; hostname); echo tmp >/tmp/here; cut -c1- /tmp/here; cut -c1- <(echo fd)
        far --why cut /tmp/here; far --why cut x; env | grep -c PRELOAD; LD_PRELOAD=libm.so.6 env | grep PRELOAD; no-such-program 2>/dev/null; echo $?
    """
    assert in_shell(grid, script).splitlines() == [
        "n1", "n1", "n1", "tmp", "fd", "near: /tmp/here is on this machine only", "far: ~/.config/xtreemos/catalogue says so", "0",
        "LD_PRELOAD=libm.so.6", "127",
    ]  # fmt: skip


def test_why_on_a_terminal_also_tells_the_catalogues_needs_and_the_node(own_shell):
    said = own_shell.do("xos shell -c 'far --why cut x'")
    assert "--on node==n2" in said.partition("(~/.config/xtreemos/catalogue)")[0]
    assert "node     n2: no other node fits" in said


def test_a_local_path_in_a_variable_or_a_file_keeps_a_program_here_and_a_far_failure_names_its_node(grid):
    script = """
        cd $(mktemp -dp .); echo tmp >/tmp/tied; ln -s /tmp/tied link; echo -I/tmp/inc >flags
        OUT=/tmp/res hostname; OUT=$PWD/res hostname; cut -c1- link; far --why gcc @flags; cut -c1- none 2>&1 | grep ^xos
        OUT=/tmp/res xos shell -c true 2>&1; rm -r $PWD /tmp/tied
    """
    assert in_shell(grid, script).splitlines() == [
        "n1", "n2", "tmp", "near: @flags: /tmp/inc is on this machine only",
        "xos: cut ran as a job on node n2; `near cut ...` runs it directly on this machine",
        "xos: $OUT: /tmp/res is on this machine only, so programs stay here; unset the variable, or name it in XOS_SHELL_IGNORE",
    ]  # fmt: skip


def test_a_script_is_learned_by_itself_also_while_it_waits_for_a_core(grid):
    script = r"""
        printf 'import os, sys, time\nwhile sys.argv[1:] and os.times().user < 1.1: sum(range(99999))\nprint("XOS_JOB" in os.environ)' | tee fit.py >other.py
        PATH=/usr/bin:$PATH; core=$(python3 -c 'import os; print(min(os.sched_getaffinity(0)))')
        taskset -c $core sh -c 'while :; do :; done' & taskset -c $core nice -n 2 python3 fit.py long; kill $!
        until far --why python3 fit.py | grep -q ^far; do :; done; python3 other.py; python3 fit.py; rm fit.py other.py
    """
    assert in_shell(grid, script) == "False\nFalse\nTrue\n"


def test_a_job_on_this_very_machine_is_listed_once(grid):
    script = """
        far --node n1 sleep 4713 & until real=$(near pgrep -fx 'sleep 4713'); do :; done; init=$(near ps -o ppid= -p $real)
        until [ "$(pgrep -fx 'sleep 4713')" = $! ] && ! ps -eo pid= | grep -qw $init; do :; done; kill $!; echo once
    """
    assert in_shell(grid, script) == "once\n"


@pytest.mark.integrity
def test_a_build_gives_the_same_bytes_and_its_compilers_are_jobs(grid):
    script = r"""
        set -e; cd $(mktemp -dp .); for n in 1 2 3 4; do echo "int f$n(void) { return $n; }" >f$n.c; done; echo 'int main(void) { return 0; }' >main.c
        printf 'main: main.o f1.o f2.o f3.o f4.o\n' >Makefile
        near make -s CC=/usr/bin/cc; cat main *.o | md5sum; rm main *.o
        before=$(xos ps -a --json | grep -c '"job"' || true); make -sj4 CC=/usr/bin/cc; cat main *.o | md5sum
        echo $(($(xos ps -a --json | grep -c '"job"') - before)); rm -r $PWD
    """
    near, far, jobs = in_shell(grid, script).splitlines()
    assert (far, jobs) == (near, "6")


def test_a_long_run_teaches_that_its_program_goes_and_a_short_one_takes_that_back(grid):
    script = r"""
        echo '#include <stdio.h>
        #include <stdlib.h>
        #include <time.h>
        int main(int n, char **v) { while (n > 1 && clock() < 1.2 * CLOCKS_PER_SEC) for (volatile int i = 0; i < 1000000; i++); puts(getenv("XOS_JOB") ? "far" : "near"); }' >sim.c
        cc -o sim sim.c; ./sim; for try in 1 2 3 4 5; do ./sim long >/dev/null; far --why ./sim | grep -q ^far && break; done
        ./sim; until far --why ./sim | grep -q ^near; do :; done; ./sim; rm sim sim.c
    """
    assert in_shell(grid, script) == "near\nfar\nnear\n"


def test_time_is_that_of_the_far_programs_also_below_a_script(grid):
    burn = "far --node n2 python3 -c 'import time\nwhile time.process_time() < 0.4: pass'"
    script = f"TIMEFORMAT='%U %S'; {{ time {burn}; time sh -c {shlex.quote(burn + '; :')}; time :; }} 2>&1"
    first, second, third = (sum(map(float, line.split())) for line in in_shell(grid, script).splitlines())
    assert (0.4 <= first < 0.79, 0.4 <= second < 0.79, third < 0.2) == (True, True, True), (first, second, third)


def test_ps_and_its_like_show_far_programs_with_their_children_and_kill_reaches_them(grid):
    script = r"""
        far --node n2 python3 -c 'import subprocess; ballast = b"x" * (60 << 20); print("code", subprocess.run(["sleep", "4711"]).returncode, flush=True)' >out &
        job=$(xos sub --node n2 -- sleep 4712)
        until child=$(pgrep -P $! -x sleep) && detached=$(pgrep -fx 'sleep 4712'); do :; done
        until seen=$(ps -o comm=,state=,user= -p $! | grep ' S '); do :; done
        echo $seen $(($(ps -o rss= -p $!) > 60000)); ps -o args= --ppid $!
        top -bn1 -w200 | grep -c "^ *$child alice .* sleep"; pstree -A $!
        kill -STOP $child; until [ $(ps -o state= -p $child) = T ]; do :; done; kill -KILL $child; wait; cat out; rm out
        pkill -fx 'sleep 4712'; xos wait $job; echo $?; kill $child 2>&1 | grep -c 'No such process'
        echo $(($(nproc) / $(near nproc))) $(($(free -m | awk '/Mem/ {print $2}') / $(near free -m | awk '/Mem/ {print $2}'))); uptime | grep -c average
    """
    assert in_shell(grid, script).splitlines() == ["python3 S alice 1", "sleep 4711", "1", "python3---sleep", "code -9", "143", "1", "2 2", "1"]


def test_job_control_and_htop_on_a_terminal(grid, own_shell):
    shell = own_shell
    shell.sendline(f"PS1='{PROMPT[:3]}''{PROMPT[3:]}' xos shell bash --norc --noediting")
    shell.expect_exact(PROMPT)
    shell.sendline("sleep 4715")
    until(lambda: grid.sh("pgrep -fx 'sleep 4715'", user=None, node="n2").stdout, "it runs on n2")
    shell.sendcontrol("z")
    shell.expect(r"Stopped +sleep 4715")
    shell.sync()
    assert shell.do("ps -o state=,args= -p $(jobs -p)").strip() == "T sleep 4715"
    shell.do("bg; far --node n2 sh -c 'tail -f /dev/null; :' </dev/null &")
    shell.sendline("htop -F tail")
    shell.expect(r"5\d{6}")
    shell.send("q")
    shell.expect_exact(PROMPT)
    assert "rc=143" in shell.do("kill %1 %2; wait %1; echo rc=$?")
    shell.do("wait")


@pytest.mark.guard
def test_the_vo_has_a_catalogue_that_only_administrators_set_and_the_users_own_comes_first(grid):
    assert b"line 1" in grid.sh("echo 'far uname -X' | xos vo catalogue --set -").stderr
    assert grid.sh("echo 'far uname' | xos vo catalogue --set -", user="bob").returncode == 77
    grid.out("printf 'far uname --on node==n2\\nnear hostname' | xos vo catalogue --set -")
    try:
        assert in_shell(grid, "uname -n; hostname") == "n2\nn2\n"
    finally:
        grid.out("xos vo catalogue --set /dev/null")


def test_a_program_that_only_another_node_has_is_found(grid):
    add = "mount -t tmpfs none /usr/local/bin && printf '#!/bin/sh\\necho only on $(hostname)' >/usr/local/bin/rare && chmod +x /usr/local/bin/rare"
    grid.out(add, user=None, node="n2")
    try:
        assert in_shell(grid, "rare; rare; far rare") == "only on n2\n" * 3
    finally:
        grid.out("umount -l /usr/local/bin", user=None, node="n2")


def test_a_shell_outlives_its_agent_and_its_log_in(grid):
    script = """
        mkdir -p .config/xtreemos; echo 'far hostname --on node==n2' >.config/xtreemos/catalogue
        xos shell -c '
            hostname; agent=$(near pgrep -u $UID -f "^[^ ]*python[^ ]* -P -m xtreemos.aem.agent"); kill -9 $agent; while kill -0 $agent; do :; done 2>/dev/null
            hostname; xos whoami >/dev/null; until [ $(hostname) = n2 ]; do :; done; rm .config/xtreemos/catalogue; cd /; xos logout >/dev/null; hostname'
    """
    assert grid.out(script, user="bob") == "n2\nn1\nn1\n"


@pytest.mark.guard
def test_windows_open_on_the_users_display_whose_secret_stays_here(grid):
    script = r"""
        export XAUTHORITY=/tmp/alice-xauth DISPLAY=:41; touch $XAUTHORITY; xauth add :41 . $(mcookie)
        Xvfb :41 -auth $XAUTHORITY -screen 0 640x480x24 -noreset >/dev/null 2>&1 & trap "kill $!" EXIT
        until xdpyinfo >/dev/null 2>&1; do sleep 0.05; done
        r -- xdpyinfo | grep dimensions | grep -o 640x480; r -x -- xdpyinfo >/dev/null 2>&1; echo $?; r -- sh -c xdpyinfo >/dev/null 2>&1; echo $?
        r -X -- sh -c 'xprop -root -f FAR 8s -set FAR $(hostname) & xprop -root >/dev/null; wait; xauth list 2>/dev/null'; xprop -root FAR
        DISPLAY=:42 r -- xdpyinfo 2>&1 | grep -m1 ^xos
    """
    *shown, said = grid.out(script).splitlines()
    assert shown == ["640x480", "1", "1", 'FAR(STRING) = "n2"']
    assert re.match("xos: display :42 of this machine cannot be opened", said)
