"""The cases of `make soak`, in the order in which they run.

A row has a name, a line of bash, a time limit in minutes, and optionally a second limit for `SHORT=1`. In the line, `<A|B>` is A at
full size and B at short size, and `<NAME>` is the row's name.

A test with the mark `soak(case="NAME")` runs in that case only, and the case installs what the test needs. A test that needs nothing
has no row: its mark has no argument, and the case `marked` runs it.
"""

from __future__ import annotations

from instruments.soak.runner import Case

PYTHON = ".venv/bin/python"
QUIET_PYTEST = f"{PYTHON} -m pytest -q -p no:cacheprovider"
OWN = f"""{QUIET_PYTEST} -m "soak(case='<NAME>')" """.strip()  # only the tests that name the case
PYTEST = f"""{QUIET_PYTEST} -m "not soak or soak(case='<NAME>')" """.strip()  # these, and the ordinary tests of the same files
T3, T5, OWN_T5 = f"{PYTEST} tests/t3_scenarios", f"{PYTEST} tests/t5_system", f"{OWN} tests/t5_system"
DAY = "$(date +%y%j)"  # the first seed, so that each day tries new ones
LINUX_6_1, LINUX_6_12 = "XOS_FUSE_MINOR=37", "XOS_FUSE_MINOR=41"
FSGRID = f"{PYTHON} -m instruments.fsgrid"
POSIX = f"{PYTHON} -m instruments.posix {{1}} <--strict|--sample 10>"
FSX = f"{PYTHON} -m instruments.fsx"
THREE = "{1} {2} {3}"  # fsgrid puts its mount points here
FSX_THREE = f"{FSX} --clients {THREE} --ops <200000|3000>"
FSDIFF = f"{PYTHON} -m instruments.fsdiff $truth {THREE} && rmdir $truth"
JEPSEN = f"{PYTHON} -m instruments.fsjepsen register append names elect locked files wal --faults all --seconds <60|6> --every 2"
CUTS = f"{PYTHON} -m instruments.fsjepsen append files register names locked replaced tail --faults power --copies 2"
INSTALLS = f"{T5}/install/test_install_ways.py"
PLATFORMS = f"{OWN_T5}/install/test_client_platforms.py"
INSTALLS_PACKAGES = f"{PYTHON} bench/packages.py installs"
SLURM_PACKAGES = INSTALLS_PACKAGES.replace("installs", "slurm")
SOAK_PACKAGES = INSTALLS_PACKAGES.replace("installs", "soak")
MPICH_PACKAGES = INSTALLS_PACKAGES.replace("installs", "mpich")
SPREAD_PACKAGES = INSTALLS_PACKAGES.replace("installs", "spread")
LAMMPS_PACKAGES = INSTALLS_PACKAGES.replace("installs", "lammps")
WITH_RCLONE = (
    "micromamba create -q -y -p $PWD/build/rclone -c conda-forge rclone && PATH=$PATH:$PWD/build/rclone/bin"  # Debian's is too old
)
SHARING = f"{PYTEST} -rP tests/t4_simulation/test_shared_grid_sim.py"
SERVICE_SIZES = "XOS_SERVICE_CUTS=<20|1> XOS_SERVICE_REQUESTS=<10000|300>"
JOB_FAULTS = f"{PYTHON} -m instruments.jobfaults"
JOB_FAULT_SIZES = f"--seed ${{XOS_SIM_FIRST:-{DAY}0}} --seeds ${{XOS_SEEDS:-<5|1>}} --seconds ${{XOS_SOAK_S:-<900|180>}}"
SIMULATION_SIZES = "XOS_SIM_FS_SEEDS=<40000|400> XOS_SIM_SEEDS=<1000|20> XOS_SIM_PARTS=<100000|2000>"

# fmt: off
CASES = (
    # Tests of `make test` with new random examples, and the variants that `make test` leaves out.
    Case("explore", f"XOS_EXPLORE=1 {PYTEST} tests/t0_pure tests/t1_wire tests/t2_conformance", 60),
    Case("simulation", f"XOS_SIM_FIRST={DAY}00000 {SIMULATION_SIZES} {PYTEST} tests/t4_simulation", 360, 20),
    Case("sharing", f"XOS_SIM_FIRST={DAY}00 XOS_SHARING_SEEDS=<5|1> XOS_SHARING_JOBS=10000 {SHARING}", 60, 15),
    Case("marked", f"XOS_UNDISTURBED_SEEDS=<10|2> {OWN} -p instruments.soak.marked", 180),
    Case("transient-nodes", f"XOS_JOINS=<10000|2000> {OWN} tests/t0_pure/vo/cda/nodes/test_transient_nodes.py", 30),
    Case("neighbours", f"{OWN_T5}/scheduling/test_neighbours.py", 40),
    Case("slow-tests", f"{OWN} tests/t3_scenarios tests/t5_system", 100),

    # Other projects' programs and tests on a grid.
    Case("cpython-futures", f"tools/fetch/cpython-tests.sh && {T5}/libraries/test_futures_cpython.py", 20),
    Case("batch-clients", f"tools/fetch/batch-clients.sh && {T5}/batch/test_batch_clients.py", 90),
    Case("container-engines", f"tools/fetch/container-engines.sh && {OWN_T5}/sandbox/test_containers.py", 15),
    Case("slurm", f"{SLURM_PACKAGES} && tools/fetch/slurm-clients.sh && {T5}/batch/test_batch_slurm.py", 40),
    Case("gpu-tasks", f"{SLURM_PACKAGES} && tools/fetch/torchrun.sh && {T5}/batch/test_gpu_tasks.py", 40),
    Case("slurm-pilots", f"{SLURM_PACKAGES} && {T5}/batch/test_slurm_pilots.py", 40),
    Case("slurm-page", f"{SLURM_PACKAGES} && {PYTHON} tools/manual/run_tutorial.py --section 'A Slurm partition' docs/run/other-nodes.md", 15),
    Case("slurm-fuzz", f"XOS_EXPLORE=1 {PYTEST} tests/t0_pure/node/slurm -k fuzz", 10),
    Case("weeks-work", f"{T5}/batch/test_weeks_work.py", 30),
    Case("shell-story", f"{T5}/shell/test_shell_story.py", 20),
    Case("mpich", f"{MPICH_PACKAGES} && {OWN_T5}/parallel/test_parallel.py", 15),
    Case("routers", f"{MPICH_PACKAGES} && tools/fetch/parallel-clients.sh && {T5}/network/test_routers.py", 90),
    Case("console-jupyter", f"tools/fetch/jupyterlab.sh && {OWN_T5}/console/test_console_shared.py", 20),
    Case("site-files", f"{OWN_T5}/sites/test_site_files.py", 30),
    Case("site-heads", f"{T5}/sites/test_site_life.py", 30),
    Case("relay-dies", f"{T5}/network/test_relay_dies.py", 20),
    Case("long-line", f"{T5}/network/test_long_line.py", 30),
    Case("pages", f"{OWN_T5}/lab", 70),
    Case("tutorial-routers", f"{PYTHON} tools/manual/run_tutorial.py --routers docs/tutorial.md tests/transcripts/everyday.md", 30),
    Case("spread", f"{SPREAD_PACKAGES} && {T5}/parallel/test_spread.py", 30),
    Case("cluster", f"{OWN_T5}/owners/test_cluster.py", 15),
    Case("cluster-fuzz", f"XOS_EXPLORE=1 {PYTEST} tests/t0_pure/vo/cda/nodes/test_clusters.py tests/t0_pure/aem/test_spread.py -k fuzz", 10),
    Case("moved-programs", f"<XOS_ALL_PROGRAMS=1|> {T5}/migration/test_moved_programs.py", 60, 15),
    Case("research-programs", f"tools/fetch/research-software.sh && {OWN_T5}/migration/test_research_programs.py", 120),
    Case("real-software", f"{LAMMPS_PACKAGES} && tools/fetch/torch-wheels.sh && {T5}/parallel/test_real_software.py -s", 90),

    # The packages.
    Case("package-rpm", f"make package && {T5}/install/test_package_rpm.py", 30),
    Case("package-upgrade", f"make deb && {T5}/install/test_package_from_release.py", 30),
    Case("python-3.14", f"tools/machines/test-python.sh 3.14 make dev && tools/machines/test-python.sh 3.14 {T5}/shell/test_grid_shell.py tests/t5_system/files/test_volatile.py tests/t0_pure", 60),

    # `pip install` on other platforms.
    Case("install-crun", f"{INSTALLS_PACKAGES} && {INSTALLS}", 20),
    Case("install-conda", INSTALLS, 30),
    Case("install-arm64", f"{INSTALLS_PACKAGES} && {INSTALLS}", 20),
    Case("arm64-client", f"{INSTALLS_PACKAGES} && make deb ARCH=arm64 && {T5}/install/test_arm64_client.py", 40),
    Case("client-macos", PLATFORMS, 20),
    Case("client-termux", PLATFORMS, 20),
    Case("client-conda", PLATFORMS, 30),
    Case("client-aarch64", f"{INSTALLS_PACKAGES} && {PLATFORMS}", 60),
    Case("client-wheels", INSTALLS, 20),
    Case("selection-fuzz", f"XOS_EXPLORE=1 {PYTEST} tests/t0_pure/rss", 10),
    Case("site-jobs-fuzz", f"XOS_EXPLORE=1 {PYTEST} tests/t0_pure/aem/manager/test_sites.py", 10),
    Case("client-fuzz", f"XOS_EXPLORE=1 {PYTEST} tests/t1_wire/foundation/test_other_systems.py", 10),

    # Jobs and services under faults.
    Case("selection", f"{T5}/scheduling/test_selection_soak.py", 15),
    Case("rootless", f"{T5}/owners/test_rootless.py", 20),
    Case("laptop-night", f"{T5}/laptop/test_laptop_night.py", 20),
    Case("laptop-away", f"{T5}/laptop/test_laptop_away.py", 30),
    Case("laptop-old-grid", f"{OWN_T5}/install/test_old_and_new.py", 20),
    Case("laptop-outbox", f"{T5}/laptop/test_laptop_outbox.py", 20),
    Case("site-jobs", f"{T5}/sites/test_site_jobs.py", 30),
    Case("tree-faults", f"{T5}/faults/test_tree_faults.py", 60),
    Case("service-faults", f"{SOAK_PACKAGES} && {SERVICE_SIZES} {T5}/network/test_service_faults.py", 90, 30),
    Case("laptop-copy", f"{OWN_T5}/laptop/test_laptop_copy.py tests/t2_conformance/transfer/test_copies.py", 30),
    Case("copy-model", f"XOS_SEEDS=<1000|50> {PYTEST} tests/t2_conformance/transfer/test_copy_model.py", 90, 10),
    Case("sync-model", f"XOS_SEEDS=<500|25> {PYTEST} tests/t2_conformance/remotefs/test_sync.py -k lose_no_version", 90, 10),
    Case("run-kills", f"XOS_STARTS=<2000|120> {T5}/faults/test_run_kills.py", 60, 15),
    Case("carrier-kills", f"XOS_CARRIER_KILLS=<1000|40> {T5}/sandbox/test_jobd_carrier.py", 60, 15),
    Case("many-daemons", f"XOS_DAEMONS=${{XOS_DAEMONS:-<60|6>}} {T5}/fabric/test_many_daemons.py", 90, 20),
    Case("many-standins", f"{PYTHON} bench/fabric_size.py 20 <1000|200>", 30, 10),
    Case("large-registry", f"{PYTHON} bench/registry_size.py 1000 <100000|10000>", 30, 10),
    Case("dormant-mounts", f"{T3}/test_fs_dormant.py", 5),
    Case("batch-checkpoints", f"{T5}/batch/test_batch_checkpoints.py", 20),
    Case("demos", f"{T5}/lab/test_demos.py", 45),
    Case("vo-life", f"{T5}/vo/test_vo_life.py", 30),
    Case("vo-trust", f"{T5}/vo/test_trusted_grid.py", 15),
    Case("years", f"{OWN_T5}/fabric/test_years.py", 70),
    Case("aging", f"XOS_AGING_JOBS=<200000|2000> {OWN_T5}/faults/test_aging.py -s", 360, 20),
    Case("full-queue", f"{OWN_T5}/install/test_old_and_new.py", 20),
    Case("precopy", f"XOS_SIM_FIRST={DAY} XOS_MOVES=<200|4> {T5}/migration/test_precopy_soak.py -rP", 480, 30),
    Case("kept-faults", f"XOS_KEEP_ROUNDS=<200|2> {T5}/faults/test_kept_faults.py", 480, 30),
    Case("wide-jobs", f"{T5}/parallel/test_wide_jobs.py tests/t3_scenarios/test_wide_parts.py tests/t5_system/parallel/test_hundreds_of_parts.py -rP", 30),
    Case("busy-lab", f"{T5}/scheduling/test_busy_lab.py", 30),
    Case("parts", f"XOS_PART_ROUNDS=<20|2> {T5}/parallel/test_parts_soak.py", 90, 30),
    Case("flow-deaths", f"<|XOS_DEATHS=xosd,n2> {T5}/faults/test_flow_deaths.py", 60, 30),
    Case("outages", f"{OWN_T5}/faults/test_outages.py", 90),
    Case("damage", f"XOS_DAMAGE=<all|short> {OWN} -rP tests/t0_pure tests/t2_conformance tests/t3_scenarios tests/t5_system", 180, 30),
    Case("planted-errors", f"{JOB_FAULTS} --plant --core 1 --timeout 90", 30),
    Case("random-faults", f"{JOB_FAULTS} {JOB_FAULT_SIZES}", 240, 90),
    Case("power-cuts", f"{T5}/faults/test_power_cuts.py", 70),
    Case("power-cuts-xfs", f"{SOAK_PACKAGES} && XOS_LAB_DISKS=xfs {T5}/faults/test_power_cuts.py", 70),
    Case("many-jobs", f"{PYTHON} bench/soak.py <|--runs 20 --chaos-runs 10 --subs 100 --cut-after 5 --cut-for 15>", 60, 20),
    Case("on-demand", f"XOS_SOAK_S=<1200|120> XOS_SIM_FIRST={DAY} {OWN_T5}/vo/test_pools_soak.py -rP", 90, 40),
    Case("groups", f"{T3}/test_groups.py tests/t3_scenarios/test_durable.py", 30),
    Case("services", f"XOS_SOAK_S=<600|40> XOS_SIM_FIRST={DAY} {T5}/network/test_services_soak.py", 40, 20),

    # Debian's stock kernels with cgroup v2 and systemd, in qemu. `make vm` is the package on Debian 13.
    Case("vm-package-debian12", "make vm SUITE=bookworm", 60),
    Case("vm-checkout-debian12", f"XOS_SUITE=bookworm {PYTEST} -rP tests/t6_vm/test_checkout.py", 240),
    Case("vm-checkout-debian13", f"XOS_SUITE=trixie {PYTEST} -rP tests/t6_vm/test_checkout.py", 240),

    # The file system.
    Case("transfers", f"{WITH_RCLONE} {T5}/files/test_transfers_faults.py", 30),
    Case("transfers-fuzz", f"XOS_EXPLORE=1 {PYTEST} tests/t2_conformance/remotefs -k fuzz", 10),
    Case("posix", f"{FSGRID} -- {POSIX}", 30),
    Case("posix-ahead", f"{FSGRID} --ahead -- {POSIX}", 30),
    Case("posix-old-kernel", f"{LINUX_6_1} {FSGRID} --ahead -- {POSIX}", 30),
    Case("posix-replicas", f"{FSGRID} --copies 2 -- {POSIX}", 30),
    Case("posix-repairs", f"{FSGRID} --copies 2 --ahead --repairs -- {POSIX}", 30),
    Case("posix-encrypted", f"{FSGRID} --copies 2 --ahead --encrypt -- {POSIX}", 30),
    Case("fsx-striped", f"{FSGRID} --osds 3 --width 3 --object-kib 64 -- {FSX} {{1}} --ops <1000000|10000>", 180, 10),
    Case("fsx-ahead", f"{FSGRID} --mounts 3 --ahead -- {FSX_THREE}", 120, 10),
    Case("fsx-old-kernel", f"{LINUX_6_1} {FSGRID} --mounts 3 --ahead -- {FSX_THREE} --without mapread --without mapwrite", 120, 10),
    Case("fsx-replicas", f"{FSGRID} --copies 2 --mounts 3 -- {FSX_THREE}", 120, 10),
    Case("fsx-repairs", f"{FSGRID} --copies 2 --ahead --repairs --mounts 3 -- {FSX_THREE}", 120, 10),
    Case("fsx-encrypted", f"{FSGRID} --copies 2 --ahead --encrypt --repairs --mounts 3 -- {FSX_THREE}", 120, 10),
    Case("fsx-encrypted-striped", f"{FSGRID} --osds 3 --width 3 --object-kib 64 --encrypt -- {FSX} {{1}} --ops <1000000|10000>", 180, 10),
    Case("fscrowd", f"{FSGRID} --mounts 3 --ahead -- {PYTHON} -m instruments.fscrowd {THREE} --rounds <60|2>", 40, 10),
    Case("fsdiff", f"truth=$(mktemp -d) && MAX_EXAMPLES=<300|10> {FSGRID} --mounts 3 -- {FSDIFF}", 60, 15),
    Case("fsdiff-ahead", f"truth=$(mktemp -d) && MAX_EXAMPLES=<300|10> {FSGRID} --mounts 3 --ahead -- {FSDIFF}", 60, 15),
    Case("permissions", f"XOS_SIM_FIRST={DAY}0000 XOS_PERMISSION_SEEDS=<1000|30> {T3}/test_fs_permissions.py", 90, 15),
    Case("fs-ahead-crash", f"XOS_CRASH_SEEDS=<100|4> XOS_SIM_FIRST={DAY}000 {T3}/test_fs_ahead_crash.py", 90, 15),
    Case("fs-moments", f"XOS_MOMENT_SEEDS=<100|2> {T3}/test_moments.py", 120, 15),
    Case("fsjepsen", JEPSEN, 40, 15),
    Case("fsjepsen-ahead", f"{JEPSEN} --ahead", 40, 15),
    Case("fsjepsen-old-kernel", f"{LINUX_6_1} {JEPSEN} --ahead", 40, 15),
    Case("mounts-old-kernel", f"{LINUX_6_1} {T3}/test_fsgrid_mounts.py tests/t3_scenarios/test_fs_crossing.py", 30),
    Case("takeover-old-kernel", f"{LINUX_6_12} {T3}/test_fs_takeover.py", 30),
    Case("fsjepsen-replicas", f"{JEPSEN} --copies 2 --ahead", 40, 15),
    Case("fsjepsen-encrypted", f"{JEPSEN} --copies 2 --ahead --encrypt", 40, 15),
    Case("fs-takeover", f"{PYTHON} -m instruments.fstakeover --seconds <600|30>", 30, 10),
    Case("fs-programs", f"{PYTHON} bench/fs_programs.py <|--not-local>", 90),
    Case("fs-power", f"{PYTHON} -m instruments.fspower <--programs --cuts 1000|--cuts 2>", 1440, 20),
    Case("fs-power-disks", f"{CUTS} --cuts <1000|20> --seconds <45|6> --workers 3 --pause 0.1 --every 2", 180, 15),
    Case("fs-power-disks-xfs", f"{SOAK_PACKAGES} && XOS_LAB_DISKS=xfs {CUTS} --cuts <1000|20> --seconds <45|6> --workers 3 --pause 0.1 --every 2", 180, 15),
    Case("fs-power-encrypted", f"{PYTHON} -m instruments.fspower --encrypt <--programs --cuts 200|--cuts 2>", 360, 20),
    Case("fs-power-disks-encrypted", f"{CUTS} --encrypt --cuts <1000|20> --seconds <45|6> --workers 3 --pause 0.1 --every 2", 180, 15),
    Case("fs-many", f"{PYTHON} bench/fs_many.py <|--count 10000>", 240, 10),
    Case("fs-size", f"{PYTHON} bench/fs_size.py <--files 1000000 --stored 10000000 --watch 60|>", 180, 15),
    Case("fs-soak", f"{PYTHON} bench/fs_soak.py <|--seconds 60 --kills 10>", 300, 20),
)
# fmt: on
