"""The package on a stock kernel with cgroup v2 alone and systemd, used as the operators' page says."""

import json
import re
import shlex
import subprocess
from pathlib import Path

import pytest

from kits import institute, protection
from kits.guest import OwnGuest, booted

pytestmark = [pytest.mark.root, pytest.mark.timeout(3600)]
second_guest = pytest.mark.xdist_group("second")
"""A guest uses one core, so `make vm` boots two. The tests with this mark run in the second one."""

PASSWORD = "a-long-password-1"
LOG_IN = f"""
token=$(xos vo create physics --admin carol | grep -o 'xos1\\.[^ ]*')
echo {PASSWORD} | xos vo accept "$token" --password-stdin
echo {PASSWORD} | xos login carol@physics --password-stdin
mkdir -p ~/.ssh; xos ssh-config >~/.ssh/config
"""
RUN, SUB = "xos run --cwd home", "xos sub --cwd home"
MIB = 1 << 20
JOBS = "/sys/fs/cgroup/xtreemos-n1"
NEIGHBOUR = """
ip netns add neighbour
ip link add out type veth peer name in netns neighbour
ip address add 10.78.2.1/24 dev out; ip link set out up
ip -n neighbour address add 10.78.2.2/24 dev in; ip -n neighbour link set in up
systemd-run --quiet -p Type=notify -p NetworkNamespacePath=/run/netns/neighbour /usr/sbin/sshd -D -o PidFile=none
"""
"""A second machine inside the guest. It has no route to the jobs' addresses, so it answers a job only by the node's address translation."""
REACHES = (
    'for host in 10.78.2.2 10.78.1.11; do timeout 3 bash -c "exec 3<>/dev/tcp/$host/22" 2>&- && echo $host || echo no $host; done'
)
REACHED = ["10.78.2.2", "no 10.78.1.11"]
SIGN_IN = f"""
from http.client import HTTPConnection
line = HTTPConnection("127.0.0.1", 8080)
headers = dict(Host="localhost:8080", Origin="http://localhost:8080")
headers["Content-Type"] = "application/x-www-form-urlencoded"
for path, form in ("/sign-in", "vo=physics&user=carol&password={PASSWORD}"), ("/apps", None), ("/static/vendor/xterm.css", None):
    line.request("POST" if form else "GET", path, form, headers)
    answer = line.getresponse()
    body = answer.read()
    print(answer.status, body if answer.status >= 400 else "")
    headers.setdefault("Cookie", answer.getheader("Set-Cookie", "").partition(";")[0])
"""


@pytest.fixture(scope="module")
def guest(suite):
    with booted(suite, "package") as one:
        yield one


@pytest.fixture(scope="module")
def node(guest):
    """The guest as the only node of VO physics; root is logged in to it as carol."""
    if guest.sh("systemctl is-active xtreemos").returncode:
        assert "node n1 is up (10.78.1.11)" in guest.out("xos up")
        guest.out(LOG_IN)
    return guest


def row(node, job):
    return next(one for one in json.loads(node.out("xos ps -a --json")) if one["job"] == job)


def begin(node, script, *, options="", session=""):
    """Submit a shell script, and return its job id when the script has printed `ready`."""
    job = node.out(f"{session} {SUB} {options} -- bash -c '{script}'")
    node.wait(f"{session} xos logs {job} | grep -q ready")
    return job


def group_of(node, job):
    """Return the control group of a running job. It has another name if the job has taken a spare sandbox."""
    meta = json.loads(node.out(f"cat /var/lib/xtreemos/node/jobs/{job}.1/jobd.json"))["meta"]
    return f"{JOBS}/vo={meta['vo']}/user={meta['user']}/{meta['spare'] or f'{job}.1'}"


@pytest.fixture
def dave(node):
    """The prefix of the commands of a second member, who is logged in."""
    session = "XOS_AGENT_DIR=/run/dave"
    if node.sh("test -d /run/dave").returncode:
        token = json.loads(node.out("xos vo invite dave --json"))["invite"]
        node.out(f"echo {PASSWORD} | {session} xos vo accept {token} --password-stdin")
    node.out(f"echo {PASSWORD} | {session} xos login dave@physics --password-stdin")
    yield session
    node.out(f"{session} xos logout")


@pytest.fixture
def bystander(node):
    """A job that must outlive the test, in its first attempt."""
    job = begin(node, "rm -f go; echo ready; until test -e go; do sleep 1; done; echo ends")
    yield
    assert node.out(f"{RUN} -- touch go; xos wait {job}; xos logs {job}") == "ready\nends"


def test_the_guest_has_cgroup_v2_alone_and_doctor_accepts_it(guest):
    assert guest.out("findmnt -n -t cgroup,cgroup2 -o TARGET,FSTYPE; cat /proc/1/comm").split() == [
        "/sys/fs/cgroup",
        "cgroup2",
        "systemd",
    ]
    assert "This machine can be a node" in guest.out("xos doctor")


def test_the_package_has_installed_the_man_pages_and_the_completion(guest):
    assert "--memory" in guest.out("man xos-sub")
    tab = """source /usr/share/bash-completion/bash_completion
        $(complete -p -D | grep -o '_comp[a-z_]*') xsub  # the loader, whose name differs between Debian's releases
        COMP_LINE="xsub --memo" COMP_POINT=11; _xos xsub --memo; echo "${COMPREPLY[@]}"
    """
    assert guest.sh(tab).stdout == "--memory\n"


def test_a_lab_starts_has_controllers_and_leaves_no_group(guest):
    try:
        guest.out("xos lab up --nodes 1 --bare")
        said = guest.out("xos lab exec n1 -- sh -c 'hostname; cat /proc/self/cgroup /sys/fs/cgroup/cgroup.controllers'")
    finally:
        guest.out("xos lab down")
    assert said.splitlines() == ["n1", "0::/system", "cpu memory pids"]
    assert guest.out("find /sys/fs/cgroup -maxdepth 1 -name 'xtreemos-lab.*'") == ""


def test_a_program_runs_with_its_home_and_exit_code(node):
    assert node.sh(f"{RUN} -- sh -c 'hostname >name; exit 7'").returncode == 7
    assert node.out(f"{RUN} -- sh -c 'cat name; findmnt -n -o FSTYPE -T .'").split() == ["n1", "fuse.xtreemfs"]


def test_a_program_beyond_its_memory_is_killed_and_told_why(node):
    done = node.sh(f"{RUN} --memory 32M -- dd if=/dev/zero of=/dev/null bs=64M count=1; echo exit code $?")
    assert "memory limit" in done.stdout
    assert "exit code 137" in done.stdout


@pytest.mark.guard
def test_a_program_reads_its_own_limits_and_cannot_change_them(node):
    script = "cd /sys/fs/cgroup; cat memory.max cpu.max pids.max; find . -mindepth 1 -type d; ! (echo max >memory.max) 2>&-"
    said = node.out(f"{RUN} --memory 64M --cpus 0.5 -- sh -c '{script}'")
    assert said.splitlines() == [str(64 * MIB), "50000 100000", "4096"]


def test_the_page_cache_is_not_a_jobs_memory(node):
    fill = "dd if=/dev/zero of=/tmp/big bs=1M count=64 status=none; dd if=/dev/zero of=/dev/shm/held bs=1M count=16 status=none"
    job = begin(node, f"{fill}; echo ready; sleep 1000")
    try:
        assert 16 * MIB <= row(node, job)["memory_bytes"] < 32 * MIB
    finally:
        node.out(f"xos kill {job}; {RUN} -- rm /tmp/big")


def test_jobs_are_grouped_by_vo_and_user_and_yield_to_the_owner(node):
    job = begin(node, "echo ready; while :; do :; done")
    user, group = f"{JOBS}/vo=physics/user=carol", group_of(node, job)
    used_us = f"sed -n 's/^usage_usec //p' {user}/cpu.stat"
    spin = "python3 -c 'import time\nwhile time.process_time() < 1: pass'"
    try:
        assert node.out(f"cat {user}/../cpu.weight {user}/cpu.weight {group}/cpu.weight").split() == ["100"] * 3
        node.out("python3 -c pass")  # the job would get the core while the owner's program is read from the disk
        before, after = map(int, node.out(f"{used_us}; {spin}; {used_us}").split())
    finally:
        node.out(f"xos kill -9 {job}")
    assert after - before < 50_000  # beside one second of the owner's, on the guest's only core
    node.wait(f"! test -e {group}")
    assert int(node.out(used_us)) >= after


def test_one_process_beside_six_jobs_of_another_user_gets_half_a_core(node, dave):
    spin = "trap : USR1; sleep 1000 & echo ready; wait; while :; do :; done"  # the emulator is slow while jobs spin
    six, one = " ".join(begin(node, spin) for _ in range(6)), begin(node, spin, session=dave)
    used_us = f"sed -n 's/^usage_usec //p' {JOBS}/vo=physics/user={{dave,carol}}/cpu.stat"
    try:
        node.out(f"for job in {six}; do xos kill -USR1 $job; done; {dave} xos kill -USR1 {one}")
        node.wait(f"test $(ps -o stat= $(cat {JOBS}/vo=physics/user=*/*/cgroup.procs) | grep -c ^R) -ge 7")
        daves, carols, daves_later, carols_later = map(int, node.out(f"{used_us}; sleep 2; {used_us}").split())
    finally:
        node.out(f"for job in {six}; do xos kill -9 $job; done; {dave} xos kill -9 {one}")
    assert 0.4 < (daves_later - daves) / (daves_later - daves + carols_later - carols) < 0.6


def test_when_memory_runs_out_the_user_above_his_booking_is_killed(node, dave):
    """The modest user has the largest process, and it is her allocation that reaches the limit."""
    grow = 'import signal as s; s.pthread_sigmask(s.SIG_BLOCK, [10]); a = b"x" * (40 << 20); print("ready", flush=True); s.sigwait([10]); b = b"x" * (60 << 20)'
    hold = "for _ in 1 2 3 4; do dd if=/dev/zero bs=20M count=1 status=none | { head -c 1 >/dev/null; echo ready; sleep 1000; } & done; wait"
    limit = node.out(f"cat {JOBS}/memory.max; echo 160M >{JOBS}/memory.max")
    try:
        modest = begin(node, f"exec python3 <(cat <<\\E\n{grow}\nE\n)", options="--memory 128M")
        greedy = begin(node, hold, session=dave)
        node.wait(f"test $({dave} xos logs {greedy} | grep -c ready) = 4")
        pids = f"$(cat {group_of(node, greedy)}/cgroup.procs)"
        node.wait(f"! for pid in {pids}; do cat /proc/$pid/oom_score_adj; done | grep -vx 1000")
        node.out(f"xos kill -USR1 {modest}; xos wait {modest}")
        said = node.sh(f"{dave} xos kill -9 {greedy}; {dave} xos wait {greedy}").stdout
    finally:
        node.out(f"echo {limit} >{JOBS}/memory.max")
    assert "node out of memory" in said


@pytest.mark.parametrize(
    "load",
    [
        "for i in $(seq 24); do head -c 5M /dev/zero >/dev/shm/$i; done",
        "for i in $(seq 12); do dd if=/dev/zero bs=10M count=1 status=none | sleep 1000 & done",
    ],
    ids=["shm", "small-processes"],
)
def test_a_job_within_its_booking_is_not_killed_for_the_memory_of_another_member(node, dave, load):
    keep = 'import signal as s; s.pthread_sigmask(s.SIG_BLOCK, [10]); a = b"x" * (200 << 20); print("ready", flush=True); s.sigwait([10])'
    group = f"{JOBS}/vo=physics/user=dave"
    kills = f"sed -n 's/^oom_kill //p' {group}/memory.events"
    try:
        node.out("xos up --memory 300M")
        node.wait(f"test $(cat {JOBS}/memory.max) = {300 * MIB} && {RUN} -n -- true")
        booked = begin(node, f"exec python3 <(cat <<\\E\n{keep}\nE\n)", options="--memory 230M")
        before = int(node.out(f"{dave} {RUN} -n -- true; {kills}"))
        greedy = node.out(f"{dave} {SUB} -- bash -c '{load}; sleep 1000'")
        node.wait(f"test $({kills}) -gt {before} || {dave} xos ps -a {greedy} | grep -q 'out of memory'")
        assert node.out(f"cat {group}/memory.max") in (str(70 * MIB), "max")  # it ends with the user's last job
        assert int(node.out(f"cat {group}/pids.max")) < int(node.out(f"cat {JOBS}/pids.max"))
        node.out(f"xos kill -USR1 {booked}; xos wait {booked}")
        node.sh(f"{dave} xos kill -9 {greedy}")
    finally:
        node.out("xos up --memory auto")
        node.wait(f"test $(cat {JOBS}/memory.max) -gt {300 * MIB} && {RUN} -n -- true")


def test_booked_cores_are_a_cpuset(node):
    assert node.out(f"{RUN} --cpus 1 -- cat /sys/fs/cgroup/cpuset.cpus") == "0"
    assert node.out(f"{RUN} -- nproc") == "1"


@pytest.mark.guard
def test_jobs_cannot_take_the_nodes_memory_and_the_victim_is_told_why(node):
    daemons = node.out("cat /run/xtreemos/pids.json")
    limit = int(node.out(f"cat {JOBS}/memory.max"))
    assert abs(int(node.out("free -b").split()[7]) - limit - 512 * MIB) < MIB
    node.out(f"echo 100M >{JOBS}/memory.max")  # the emulator is slow to fill gigabytes
    try:
        job = begin(
            node,
            "head -c 60M /dev/zero >/dev/shm/held; echo ready; until grep -q 1000 /proc/$$/oom_score_adj; do sleep 1; done; dd if=/dev/zero of=/dev/null bs=64M count=1",
        )
        said = node.sh(f"timeout 120 xos wait {job}; echo exit code $?").stdout
    finally:
        node.out(f"echo {limit} >{JOBS}/memory.max")
    assert "node out of memory" in said
    assert "exit code 137" in said
    assert node.out("cat /run/xtreemos/pids.json") == daemons


@pytest.mark.integrity
@second_guest
def test_a_checkpoint_restarts_with_its_memory_and_open_limits(node):
    node.out("echo 1 >/proc/sys/kernel/yama/ptrace_scope")  # as Ubuntu has it
    script = "exec 3</sys/fs/cgroup/pids.max; ipcmk -M 9 >/dev/null; echo ready; word=$RANDOM$RANDOM; echo $word; until test -e on; do sleep 1; done; echo $word; cat <&3; ipcs -m | grep -c ^0x; ls -d /sys/fs/cgroup/*/ 2>&- || true"
    job = begin(node, script)
    node.wait(f"xos logs {job} | grep -q '^[0-9]'")
    word = node.out(f"xos logs {job}").split()[1]
    checkpoint = node.out(f"xos checkpoint {job}")
    node.out(f"xos kill -9 {job}; xos wait {job} || test $? = 137; {RUN} -- touch on")
    again = node.out(f"xos restart {checkpoint}").split()[-1]
    assert node.out(f"xos wait {again}; xos logs --stdout {again}").split() == ["ready", word, word, "4096", "1"]
    assert re.fullmatch(r"xos: the job resumes from the checkpoint made .* ago", node.out(f"xos logs --stderr {again}"))


@pytest.mark.integrity
@second_guest
def test_no_word_is_wrong_after_the_restore_of_a_program_that_remaps_discards_and_forks(node, tmp_path):
    source = Path(protection.__file__).with_name("churn.c")
    subprocess.run(["gcc", "-O2", "-s", "-static", "-pthread", "-DPAGES_MAX=700", source, "-o", tmp_path / "churn"], check=True)
    node.install(tmp_path / "churn", "/usr/local/bin/churn")
    job = node.out(f"{SUB} -- /usr/local/bin/churn 4")
    try:
        node.wait(f"xos logs {job} | grep -q .")
        checkpoint = node.out(f"xos checkpoint {job}").split()[-1]
        job = node.out(f"xos kill -9 {job}; xos wait {job} || test $? = 137; xos restart {checkpoint}").split()[-1]
        node.wait(f"xos logs --stderr {job} 2>&1 | grep -q 'resumes from' && pgrep -x churn && ! pgrep -x criu")
        node.out(f"xos kill -USR1 {job}")
        node.wait(f"test $(xos logs --stdout {job} | wc -l) -ge 2")
        assert node.out(f"xos logs --stdout {job}") == "n1\nn1"
    finally:
        node.sh(f"xos kill -9 {job}")


@pytest.mark.integrity
@second_guest
def test_the_pager_misses_no_kind_of_change_on_this_kernel(guest):
    """One node cannot migrate a job. Debian 13 has write protection, and Debian 12 only hashes."""
    guest.install(Path(protection.__file__), "/root/protection.py")
    guest.out("python3 /root/protection.py /opt/xtreemos/lib/common/xtreemos/native/pager")


def test_a_login_that_runs_out_of_memory_ends_nothing_else(node, bystander):
    node.out("DEBIAN_FRONTEND=noninteractive pam-auth-update --enable xtreemos")
    fill = "import mmap; a = [mmap.mmap(-1, 1 << 30, flags=mmap.MAP_PRIVATE | mmap.MAP_POPULATE) for _ in range(3)]"
    look = "cat /proc/self/cgroup /proc/self/oom_score_adj"
    daemons = node.out("cat /run/xtreemos/pids.json")
    try:
        said = node.out(f"""ssh n1 'exec 2>/dev/null; {look}; python3 -c "{fill}"; echo exit code $?; {look}'""").splitlines()
        node.out(f"echo {PASSWORD} | ssh n1 xos login carol@physics --password-stdin")
        agent = node.out("cd /proc/$(pgrep -u carol.physics -f 'xtreemos.aem.agent --grid'); cat cgroup oom_score_adj").splitlines()
    finally:
        node.out("DEBIAN_FRONTEND=noninteractive pam-auth-update --remove xtreemos")
    for group, score in (said[:2], agent):
        assert group.startswith("0::/user.slice/user-xtreemos.slice/")
        assert score == "300"
    assert said[-3:] == ["exit code 137", *said[:2]]
    assert node.out("cat /run/xtreemos/pids.json") == daemons


def test_a_daemon_that_the_kernel_kills_for_memory_ends_no_job(node, bystander):
    supervisor = node.out("systemctl show --value -p MainPID xtreemos")
    node.kill_xosd_for_memory()
    assert node.out("systemctl show --value -p MainPID xtreemos") == supervisor


@pytest.mark.guard
def test_a_reload_of_the_owners_firewall_leaves_the_jobs_network_and_its_guard(node):
    node.out(NEIGHBOUR)
    job = begin(node, f"rm -f look; {REACHES}; echo ready; until test -e look; do sleep 1; done; {REACHES}")
    node.out("systemctl restart nftables")
    assert node.out(f"{RUN} -- bash -c '{REACHES}; touch look'").splitlines() == REACHED
    assert node.out(f"xos wait {job}; xos logs {job}").splitlines() == [*REACHED, "ready", *REACHED]
    said = node.out("xos doctor")
    assert "This machine can be a node" in said
    assert "sshd accepted a trial" in said, said


@pytest.mark.guard
def test_the_node_forwards_for_jobs_only_until_the_owner_makes_the_machine_a_router(node):
    """After the test above, which has made the neighbour."""
    chain = "nft list chain inet xtreemos_jobs forward"
    assert node.out("cat /proc/sys/net/ipv4/ip_forward") == "0"
    assert all(rule in node.out(chain) for rule in ("meta nfproto ipv4 drop", "ip daddr 169.254.0.0/16 reject"))
    assert node.out(chain).count("tcp option maxseg size set rt mtu") == 2
    for switch, wait in (("1", "!"), ("0", "")):
        node.out(f"echo {switch} >/proc/sys/net/ipv4/ip_forward")
        node.wait(f"{wait} {chain} | grep -q 'meta nfproto ipv4 drop'")
        assert node.out(f"{RUN} -- bash -c '{REACHES}'").splitlines() == REACHED


def test_a_job_reaches_a_port_of_another_job_of_its_user(node):
    serve = r'perl -MIO::Socket -e "IO::Socket::INET->new(LocalPort => 8786, Listen => 1)->accept->say(42)"'
    job = begin(node, f"hostname -I >address; echo ready; {serve}")
    node.wait(f"{RUN} -- bash -c 'read host _ <address; cat </dev/tcp/$host/8786' | grep -qx 42")
    node.out(f"xos wait {job}")


@pytest.mark.guard
def test_a_job_cannot_open_a_foreign_device_even_if_it_has_the_file(node):
    """The number is that of a GPU. It has no driver here, so only the device filter answers EPERM."""
    look = "until test -e /dev/foreign; do sleep 0.2; done; head -c 1 /dev/foreign 2>&1; head -c 1 /dev/zero | wc -c"
    job = begin(node, f"echo ready; {look}")
    node.out("""mknod -m 666 /proc/$(pgrep -nf '^bash -c echo ready; until test -e /dev/foreig[n]')/root/dev/foreign c 195 0""")
    node.out(f"xos wait {job}")
    assert node.out(f"xos logs {job}").endswith("Operation not permitted\n1")


def test_only_jobs_that_ask_get_the_lent_rdma_device_and_none_of_an_isolated_vo(node):
    """Soft-RoCE is the kernel's own RDMA driver for any network device. The buffers exceed the usual 8 MiB of locked memory."""
    node.out("modprobe -a rdma_rxe rdma_ucm; rdma link add rxe0 type rxe netdev lan")
    try:
        assert node.sh(f"{RUN} --on rdma -- true").returncode
        node.out("xos up --rdma rxe0 --rdma-fabric hall")
        assert node.out(f"{RUN} -- sh -c 'echo /dev/infiniband/*'") == "/dev/infiniband/*"
        both = """echo /dev/infiniband/*; ping="ibv_rc_pingpong -g 1 -n 1"
            listening() { until ss -Htl | grep -q :$1; do kill -0 $! || exit; sleep 0.2; done; }
            $ping -p 5001 -s 9000000 & listening 5001; $ping -p 5002 & listening 5002; $ping -p 5002 127.0.0.1; echo ready; wait"""
        job = begin(node, both, options="--on rdma==hall")
        said = node.out(f"xos logs {job}")
        assert "/dev/infiniband/rdma_cm /dev/infiniband/uverbs0\n" in said
        assert "8192 bytes in" in said
        assert "holds an RDMA device" in node.sh(f"xos checkpoint {job}").stdout
        node.out("xos vo isolate on")
        assert node.sh(f"timeout 60 xos wait {job}").returncode == 128 + 9
        assert "isolated VO get no RDMA device" in node.sh(f"{RUN} --on rdma -- true").stdout
    finally:
        node.out("xos vo isolate off; xos up --rdma none; timeout 60 rdma link delete rxe0")


def test_a_member_signs_in_at_the_shared_console_and_leaves_no_process(node):
    node.out("xos up --console http://localhost:8080")
    try:
        assert node.out(f"/opt/xtreemos/bin/python - <<'END'{SIGN_IN}END").split() == ["303", "200", "200"]
        assert "/for=console-" in node.out("cat /proc/$(pgrep -of '[c]onsole.shared.worker')/cgroup")
        assert not node.out("pgrep -u root -f '[c]onsole.shared' || true")
    finally:
        node.out("xos up --console off")
    node.wait("! pgrep -f '[c]onsole.shared|[-]-attached'")


@pytest.fixture
def nfs(node, dave):
    """An institute's /apps and /data, where dave runs as the local account anna. Yields the prefix of his commands."""
    node.out(institute.SET_UP)
    node.out(f"xos vo group dave lab; xos account map dave@physics anna; {dave} xos account accept anna n1")
    node.out("xos folder add /apps --to physics; xos folder add /data --to group:lab@physics --write --automount")
    yield dave
    node.out(f"xos folder remove /apps; xos folder remove /data; xos account unmap dave@physics; {institute.TEAR_DOWN}")


@pytest.mark.guard
@second_guest
def test_a_batch_script_uses_a_module_and_a_groups_nfs_folder_that_others_cannot_see(node, nfs):
    anna = f"export {nfs}; . /etc/profile.d/modules.sh; module use /apps/modules; cd /data;"
    assert "Permission denied" in node.sh("ls /data/lab").stdout, "root is squashed"
    node.out(f"{anna} xos batch sbatch /apps/fit.sh")
    node.wait("grep -qs hello /export/lab/fit.out")
    job = node.out("head -n 1 /export/lab/fit.out")
    checkpoint = node.out(f"{nfs} xos checkpoint {job}").split()[-1]
    node.out(f"{anna} xos kill -9 {job}; xos wait {job} || test $? = 137; touch /export/lab/go")
    again = node.out(f"{nfs} xos restart {checkpoint}").split()[-1]
    assert "writes in /data are not rolled back" in node.out(f"{anna} xos wait {again}; xos logs {again}")
    assert node.out("cat /export/lab/result; stat -c %U:%G /export/lab/result").split() == [job, "anna:staffers", "anna:lab-nfs"]

    assert node.sh("xos run --cwd /data true").returncode
    look = "'test -e /data || echo hidden'"
    assert node.out(f"PATH=$PATH:/data {RUN} sh -c {look}; ssh n1 {look}").split() == ["hidden"] * 2

    node.out("rpc.nfsd 0")
    try:
        waits = node.out(f"{nfs} xos sub --cwd /data/lab true").split()[-1]
        node.wait(f"{nfs} xos ps --why {waits} | grep -q 'file server does not answer'")
        assert node.out(f"{nfs} {RUN} /apps/hello/hello; {nfs} xos kill {waits} >/dev/null") == "hello"
    finally:
        node.out("rpc.nfsd 2")


@second_guest
def test_a_personal_grid_in_an_nfs_home_outlives_a_logout_that_kills(guest):
    def erik(script):
        return guest.out(
            f"ssh -F none -oLogLevel=ERROR -oStrictHostKeyChecking=no erik@127.0.0.1 {shlex.quote(f'set -e; {script}')}"
        )

    guest.out(institute.STRICT_SERVER)
    try:
        assert erik("xos personal up").count("ask its administrator for: loginctl enable-linger erik") == 1
        guest.out("systemctl unmask polkit")
        assert "enabled lingering" in erik("xos personal up; setsid -f sleep 9999 >/dev/null 2>&1")
        job = erik("xos sub -- sh -c 'touch begun; until test -e go; do sleep 1; done'")
        guest.wait("test -e /export/homes/erik/begun")
        guest.out("systemctl stop erik-stays")
        guest.wait("! pgrep -xf 'sleep 9999' && loginctl show-user erik -p State | grep -q lingering")
        erik(f"touch go; xos wait {job}; xos personal remove --yes")
        assert not guest.out("find /export/homes/erik/.local/state -mindepth 2 ! -name outbox")
    finally:
        guest.sh(institute.END_STRICT_SERVER)


@pytest.fixture
def server(node):
    """The guest as a dedicated node with all its processors: two NUMA nodes, each with one core of two threads."""
    settings = "/var/lib/xtreemos/node/node.json"
    dedicate = (
        f"import json; old = json.load(open('/run/node.json')); json.dump(old | dict(dedicated=True), open('{settings}', 'w'))"
    )
    node.out(f'cp {settings} /run; python3 -c "{dedicate}"; chcpu -e 1-3; xos up --restart')
    yield node
    node.out("chcpu -d 1-3")  # the remaining tests book no cores, so the node is spared another restart


def test_a_jobs_cores_and_memory_lie_in_one_numa_node(server):
    where = r'x=$(printf %99999s); cat /sys/fs/cgroup/cpuset.cpus; grep heap /proc/$$/numa_maps | grep -o "N[01]" | sort -u'
    server.out("sync; echo 1 >/proc/sys/vm/drop_caches")  # Linux takes another node's memory rather than shrink its cache
    job = begin(server, f"{where}; echo ready; sleep 1000", options="--cpus 2")
    try:
        said = server.out(f"xos logs {job}"), server.out(f"{RUN} --cpus 2 -- bash -c '{where}; echo ready'")
    finally:
        server.out(f"xos kill -9 {job}; xos wait {job} || :")
    assert sorted(map(str.split, said)) == [["0-1", "N0", "ready"], ["2-3", "N1", "ready"]]
    assert server.out(f"cat {JOBS}/cpu.idle {JOBS}/cpu.weight").split() == ["0", "20"]


def test_the_kernel_has_logged_no_io_error(node):
    node.out(f"{RUN} -- touch /tmp/first")
    assert "loop0" in node.out("losetup")
    assert "I/O error" not in node.out("dmesg")


@second_guest
def test_the_core_node_is_wiped_and_restored_from_its_nightly_backup_under_writing_jobs(node):
    """The guest is the only storage node, too, so the contents of files come back from the backup of their volume."""
    vault, write = "/var/backups/physics", "i=0; while :; do i=$((i+1)); seq $i >$XOS_JOB/$i; sync $XOS_JOB/$i; sleep 1; done"
    node.out("install -D -m 600 <(echo RESTIC_PASSWORD=a-long-password-2) /etc/xtreemos/backup.env; xos fs mkvol results")
    jobs = [begin(node, f"cd /xos/physics/results; mkdir $XOS_JOB; (sleep 3; echo ready) & {write}") for _ in range(2)]
    written = node.out(f"{RUN} -- sh -c 'cd /xos/physics/results; find . -type f -size +0 | sort | xargs sha256sum'")
    assert all(job in written for job in jobs)
    node.out(f"xos vo invite erin; xos fs backup --all --to {vault} --every night")
    node.wait("xos fs backups | grep -q succeeded")
    assert [row(node, job)["state"] for job in jobs] == ["running", "running"]
    nightly = json.loads(node.out(f"xos core backups --from {vault} --json"))[1]["id"]
    assert "can be restored" in node.out(f"xos core restore --from {vault} --trial")

    node.out("xos down; systemctl stop xtreemos; rm -r /var/lib/xtreemos")
    assert f"backup {nightly} has node n1" in node.out(f"xos core restore --from {vault}")
    assert node.out("systemctl is-active xtreemos; ps -o unit= $(pgrep -f '[m] xtreemos.node.xosd')") == "active\nxtreemos.service"
    assert node.out("stat -c %a /var/lib/xtreemos") == "755"
    node.wait("xos fs backups")
    node.sh("xos logout")
    node.out(f"echo {PASSWORD} | xos login carol@physics --password-stdin")
    assert "erin" in node.out("xos vo members")
    names = node.out(f"{RUN} -- sh -c 'cd /xos/physics/results; find . -type f'").split()
    assert set(written.split()[1::2]) <= set(names)
    node.out(f"xos fs recover results --from {vault}")
    node.out(f"echo '{written}' | {RUN} -- sh -c 'cd /xos/physics/results/recovered-*; sha256sum --check --quiet'")
    assert re.search(r"the only core node: .* without a backup", node.sh("xos health").stdout)


@pytest.mark.integrity
def test_poweroff_under_a_checkpointed_job_loses_none_of_its_work(node):
    """The job's word is only in its memory, and no periodic checkpoint is due, so only the shutdown can have saved it."""
    if not isinstance(node, OwnGuest):
        pytest.skip("the guest of XOS_GUEST must stay up")
    script = (
        "echo ready; word=$RANDOM$RANDOM; echo $word; until test -e boots; do echo $((++i)) >>steps; sleep 0.5; done; echo $word $i"
    )
    job = begin(node, script, options="--checkpoint-every 1h")
    node.wait(f"{RUN} -- grep -qx 3 steps")
    word, done = node.out(f"xos logs --stdout {job}").split()[1], len(node.out(f"{RUN} -- cat steps").split())
    assert job not in node.out("xos checkpoint")
    script = 'mkdir first || exit 0; trap "xos ps && touch answered; exit" USR1; xos ps; echo ready; while sleep 0.5; do :; done'
    caller = begin(node, script, options="--retry 1 --signal USR1")
    scope = node.out("systemctl list-units --plain -t scope | awk '/agent of the jobs of carol/ {print $1}'")
    assert "xtreemos.service" in node.out(f"systemctl show -P Before {scope}"), "an agent must outlast the departure"
    node.out(f"systemctl stop {scope}")  # so the handler needs a new agent during the shutdown

    node.power_off()
    node.boot()
    node.sh("systemctl is-system-running --wait; xos logout")
    node.wait(f"echo {PASSWORD} | xos login carol@physics --password-stdin")
    node.wait(f"{RUN} -- touch boots")
    node.out(f"xos wait {job}")
    steps = node.out(f"{RUN} -- cat steps").split()
    assert node.out(f"xos logs --stdout {job}").split() == ["ready", word, word, steps[-1]]
    assert steps == [str(number + 1) for number in range(max(len(steps), done))]
    assert (row(node, job).get("losses", 0), row(node, job)["restarts"]) == (0, 1)
    node.out(f"xos wait {caller} && {RUN} -- test -e answered")


def test_systemctl_stop_leaves_no_process_of_the_node(node):
    """The last test, since the node stays down. A job that calls `xos` gets an agent, which outlives xosd."""
    begin(node, "xos ps; echo ready; sleep 1000", options="--always")
    node.out("systemctl stop xtreemos")
    assert (
        node.out("grep populated /sys/fs/cgroup/xtreemos-n1/cgroup.events; ip xfrm policy; nft list tables | sed -n /xtreemos/p")
        == "populated 0"
    )
    assert "remains running" not in node.out("journalctl --sync; journalctl --no-pager -u xtreemos")
    node.wait("! pgrep -f '[j]obsagent'")
