"""What a program takes over from the one who called it: the session, the folder, the tools of PATH, variables and standard input."""

from __future__ import annotations

import re

import pytest


def test_a_session_is_found_without_the_variables_of_a_desktop(grid):
    """As from cron, `su` and services."""
    assert grid.out('env -i HOME="$HOME" PATH="$PATH" xos run --node n2 -- hostname') == "n2\n"
    assert "home-alice" in grid.out('env -i HOME="$HOME" PATH="$PATH" xos fs volumes')


@pytest.fixture
def on_n2_alone(grid):
    """A folder with site software that only one machine has."""
    grid.sh("mount -t tmpfs opt /opt && mkdir /opt/only-n2", user=None, node="n2")
    yield "/opt/only-n2"
    grid.sh("umount -l /opt", user=None, node="n2")


def test_a_program_runs_on_the_node_that_has_its_folder(grid, on_n2_alone):
    """Also if the one with the most room does not; and never anywhere in another folder."""
    script = f"for i in 1 2 3; do xos run --cwd {on_n2_alone} -- sh -c 'hostname; pwd'; done; xos wait $(xos sub --cwd {on_n2_alone} -- true)"
    assert grid.out(script) == f"n2\n{on_n2_alone}\n" * 3
    done = grid.sh(f"xos run --node n1 --cwd {on_n2_alone} -- rm -r x")
    assert (done.returncode, done.stderr.decode().count("\n")) == (75, 1)
    assert done.stderr.startswith(b"xos: programs on node n1 find no folder /opt/only-n2; cd to your home or a volume, or write --cwd home")


def test_a_program_whose_folder_is_nowhere_ends_with_that_reason(grid):
    done = grid.sh("xos run --node n1 --cwd /srv/x -- true; xos run --cwd /srv/x -- true")
    assert done.returncode == 75
    assert b"xos: none of 2 nodes takes the program (n" in done.stderr
    done = grid.sh("xos wait $(xos sub --cwd /srv/x -- true)")
    assert done.returncode == 75
    assert b"find no folder /srv/x; " in done.stderr


def test_who_has_a_folder_that_no_node_knows_chooses_another(grid):
    """`--cwd`, or XOS_CWD for good, on a machine without the grid's files."""
    script = """
        cd /var/log; export XOS_CWD=home; r sh -c 'pwd; echo ${XOS_CWD-unset}'; r --cwd /etc pwd; cd /; r --cwd usr/lib pwd; r --cwd home pwd; r --cwd /home pwd; export XOS_CWD=new
        r sh -c 'pwd; ls -A'; xos run --node n1 --cwd new -- pwd; ls ~/xos-jobs
        a=$(xos sub --count 2 --cwd new -- sh -c 'echo $XOS_INDEX > result'); xos wait $a; for j in $a; do cat ~/xos-jobs/$j/result; done; rm -r ~/xos-jobs"""
    lines = grid.out(script).splitlines()
    assert lines[:6] == ["/home/alice.demo", "unset", "/etc", "/usr/lib", "/home/alice.demo", "/home"]
    assert all(re.fullmatch(r"/home/alice.demo/xos-jobs/j[a-z2-7]{12}", line) for line in lines[6:8])
    assert lines[8:] == ["0", "1"]


def test_tools_of_the_home_are_found_before_the_node_s_as_locally(grid):
    """A virtual environment, ~/bin; the same for detached programs, for arrays, and by a link with a program's name."""
    script = """
        cd; rm -rf t; mkdir -p t/bin t/venv; python3 -m venv --without-pip t/venv; ln -s $(command -v xos) t/bin/python
        printf '#!/bin/sh\necho mine "$@"\n' > t/bin/mytool; chmod +x t/bin/mytool
        PATH=~/t/bin:$PATH; . t/venv/bin/activate
        r mytool 1; r env mytool 2; r make -f - <<< 'all:; @mytool 3'
        ask='import sys; print(sys.prefix)'
        r -- python -c "$ask"; xos run --node n1 -- python -c "$ask"; ~/t/bin/python -c "$ask"
        jobs="$(xos sub --node n2 -- python -c "$ask") $(xos sub --count 2 -- python -c "$ask")"
        xos wait $jobs; for j in $jobs; do xos logs $j; done; rm -r t"""
    assert grid.out(script) == "mine 1\nmine 2\nmine 3\n" + "/home/alice.demo/t/venv\n" * 6


@pytest.mark.story
def test_a_project_with_a_makefile_and_a_virtual_environment_is_built_and_tested_on_another_node(grid):
    """Cloned into the home on one machine; then not a word is changed for the grid."""
    grid.out(r"""
        rm -rf ~/project /tmp/origin; mkdir /tmp/origin; cd /tmp/origin
        printf '#include <stdio.h>\nint main(void) { puts(FROM); return 0; }\n' > tool.c
        printf 'import os, subprocess, helper\nassert subprocess.check_output("./tool", text=True).strip() == os.getcwd() == os.environ["HERE"]\nprint(helper.word, os.environ["LEVEL"], os.environ["XOS_NODE"])\n' > check.py
        printf 'export HERE = $(PWD)\ntest: tool\n\t@python check.py\ntool: tool.c\n\t@$(CC) -DFROM=\\"$(PWD)\\" -o $@ $<\nclean:\n\t@rm -f tool\n' > Makefile
        git init -q; git add .; git -c user.name=a -c user.email=a@example.org commit -qm one; git clone -q /tmp/origin ~/project
        cd ~/project; python3 -m venv --without-pip v; echo 'word = "tested"' > $(echo v/lib/python3*/site-packages)/helper.py""")
    script = "cd ~/project; . v/bin/activate; export LEVEL=all; xos run --node n2 -- make test; make clean; make CC='xos run --node n2 -- gcc' tool; ./tool"
    assert grid.out(script + "; rm -rf ~/project /tmp/origin") == "tested all n2\n/home/alice.demo/project\n"


def test_a_link_to_xos_with_a_program_s_name_is_that_program_in_a_job(grid):
    """With such a link in ~/bin a program of the grid would call `xos` in place of the compiler."""
    script = """
        cd; rm -rf t; mkdir t; cp -L $(command -v xos) t/xos; ln -s xos t/hostname; ln -s xos t/nosuch; PATH=~/t:$PATH
        hostname; r hostname; r sh -c 'hostname; nosuch; echo $?'; xos wait $(xos sub -- hostname); echo $?; rm -r t"""
    done = grid.sh(script)
    assert done.stdout.decode().split()[1:] == ["n2", "n2", "127", "0"]
    assert done.stderr == b"xos: nosuch: command not found\n"


def test_exported_functions_and_named_variables_hold(grid):
    names = {"PATH": "/a:/bin:/usr/bin", "LD_LIBRARY_PATH": "/foo", "TMPDIR": "/var/tmp", "HOME": "/h", "USER": "u", "LANG": "xx"}
    words = " ".join(f"--env {name}={value}" for name, value in names.items())
    text = grid.out(f"export LD_BIND_NOT=1; for how in 'run --node n2' 'run --node n1'; do xos $how {words} --env LD_BIND_NOT -- env; done")
    for name, value in {**names, "LD_BIND_NOT": "1"}.items():
        assert text.count(f"\n{name}={value}\n") == 2, text
    job = grid.out(f"xos sub {words} -- env").strip()
    assert "\nLD_LIBRARY_PATH=/foo\n" in grid.out(f"xos wait {job}; xos logs {job}")
    assert grid.out("f() { echo called; }; export -f f; r bash -c f") == "called\n"


def test_a_library_that_a_program_preloads_concerns_nothing_before_it(grid):
    done = grid.sh("r --env LD_PRELOAD=/nosuch.so -- true")
    assert done.stderr.count(b"/nosuch.so") == 1, done


def test_the_folder_s_name_is_as_it_was_typed(grid):
    script = "cd; mkdir -p t/real; ln -s real t/link; cd t/link; printf 'all:; @echo $(PWD)/out\n' > M; r make -f M; r sh -c pwd; cd; rm -r t"
    assert grid.out(script) == "/home/alice.demo/t/link/out\n/home/alice.demo/t/link\n"


# -- standard input of `xos sub` ----------------------------------------------------------------------------------------------

SHOW = "show() { xos wait $1 && xos logs $1; }; "


def test_a_detached_program_reads_what_its_caller_redirected(grid):
    """A file of the grid on its node, from where it stands; a pipe, a file of this machine, a here-document by what is in them."""
    script = """
        cd; printf '3\\n1\\n2\\n' > numbers; head -c 1000000 /dev/zero > zeros; cp numbers /tmp/numbers
        show $(xos sub --node n2 -- sort < numbers)
        exec 7< numbers; read x <&7; show $(xos sub --node n2 -- cat <&7); cat <&7; exec 7<&-
        show $(xos sub --node n2 -- wc -c < zeros)
        show $(cat numbers | xos sub --node n2 -- sort -r); show $(xos sub -- sort < /tmp/numbers); show $(timeout 30 xos sub -- cat <<< here)
        a=$(xos sub --count 2 -- head -1 < numbers); for j in $a; do show $j; done
        a=$(cat numbers | xos sub --count 2 -- head -2); for j in $a; do show $j; done
        show $(xos sub -n -- cat < numbers); show $(xos sub -- cat < /dev/null); show $(xos sub -- cat <&-)
        rm numbers zeros"""
    read = "1 2 3 | 1 2 1 2 | 1000000 | 3 2 1 | 1 2 3 | here | 3 3 | 3 1 3 1"
    assert grid.out(SHOW + script).split() == read.replace("|", "").split()


def test_nothing_is_taken_from_what_the_calling_shell_reads_itself(grid):
    script = """
        cd; seq 4 > list; while read x; do show $(xos sub -- sh -c "echo $x; cat"); done < list
        cat list | while read x; do timeout 30 xos sub -- sh -c "echo $x; cat"; done > jobs; for j in $(cat jobs); do show $j; done; rm list jobs"""
    assert grid.out(SHOW + script).split() == ["1", "2", "3", "4"] * 2


def test_a_caller_that_never_writes_to_the_pipe_it_made_is_not_waited_for(grid):
    """So do programs in Java and JavaScript; one that writes is heard."""
    ask = """
import os, subprocess
mute = subprocess.Popen(["xos", "sub", "--", "cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
print(mute.stdout.readline().decode(), end="")
assert b"nothing came on standard input" in mute.stderr.read()
out, into = os.pipe()
os.write(into, b"heard")  # beforehand: a caller has only a second for it
os.close(into)
print(subprocess.run(["xos", "sub", "--", "cat"], stdin=out, stdout=subprocess.PIPE).stdout.decode())
"""
    assert grid.out(f"{SHOW} for j in $(python3 - <<'EOF'\n{ask}\nEOF\n); do show $j; done") == "heard"


def test_input_that_cannot_be_carried_is_refused(grid):
    done = grid.sh("yes | xos sub -- sort; head -c 200000 /dev/zero > /tmp/big; xos sub -- sort < /tmp/big; rm /tmp/big; xos sub -- sort < /tmp")
    assert (done.returncode, done.stdout) == (2, b"")
    long = b"xos: standard input is longer than 128 KiB, and a submission carries no more; put it into a file in your home"
    assert [line[: len(long)] for line in done.stderr.splitlines()] == [long, long, b"xos: standard input cannot be read: Is a directory"]


def test_a_program_whose_input_cannot_be_read_on_its_node_is_not_started(grid):
    done = grid.sh("cd; echo x > shut; exec 7< shut; chmod 0 shut; j=$(xos sub -- touch started <&7); xos wait $j; echo $?; xos logs $j; ls started; rm -f shut")
    assert done.stdout == b"75\n"
    assert b"the file for its standard input out of reach" in done.stderr
    assert b"xos: /home/alice.demo/shut cannot be read on n" in done.stderr
