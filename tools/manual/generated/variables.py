"""The pages of environment variables. The source has their names, and this module their meanings."""

from __future__ import annotations

import re

from generated import ROOT, page, table

SETTINGS = {
    "XOS_AGENT_DIR": "Folder of the session agent's sockets, in place of `$XDG_RUNTIME_DIR/xtreemos`.",
    "XOS_COMMAND": "The `xos` that the libraries for C and Java start, in place of the one on the `PATH`.",
    "XOS_COPY_MAX": "How much `--cwd copy` sends at once (default: 1G), with 10,000 files for each GiB. Results may be ten times as much.",
    "XOS_CWD": "Where programs start unless `--cwd` says it: a folder, `home` or `new`. For machines that do not have the grid's files.",
    "XOS_DEBUG": "Not empty: an error's causes are printed below its line.",
    "XOS_ENV_EXCLUDE": "Variables that jobs do not inherit: names, patterns such as `AWS_*`, or `secrets`.",
    "XOS_GRID": "Folder of the grid that commands speak to, as `--grid` does.",
    "XOS_IMAGE": "The image of jobs that have no `--image`.",
    "XOS_JSON_ERRORS": 'Not empty: `xos` writes each error as one line of JSON, `{"error": {"code": ..., "message": ...}}`. Warnings, and the messages about a foreground job that is being placed or runs, stay text.',
    "XOS_LOGIN_SHELL": "With `1`, `xos login` on a terminal opens the grid shell.",
    "XOS_LOST_AFTER": "The default of `xos run --lost-after`, such as `30s` for a script that handles a failed node itself.",
    "XOS_NODE_DIR": "The folder of your node without root, for the commands with `--user`. The default is `~/.local/state/xtreemos/joined-ID`, where ID depends on the host name.",
    "XOS_PERSONAL_DIR": "The folder of your personal grid. The default is `~/.local/state/xtreemos/grid-ID`, where ID depends on the host name.",
    "XOS_SHELL_IGNORE": "Names of variables whose local paths do not keep the programs of the grid shell on this machine.",
    "XOS_SMTP": "`HOST` or `HOST:PORT` of the mail server to which `--notify ADDRESS` hands its mail.",
}
"""Users set these."""
PROVIDED = {
    "XOS_CLUSTER": "Set in a session of `ssh CLUSTER`: the name of the cluster.",
    "XOS_CPUS": "Set in a job that has a limit of cores: that limit, rounded up.",
    "XOS_DRIVER": "Set in the parts of a detached parallel job: the id under which it was submitted; of an array, that of the first task.",
    "XOS_GPUS": "Set in a job with GPUs: their UUIDs, with commas between them.",
    "XOS_HOSTFILE": "Set in a part of a parallel job: a file with the names of all parts.",
    "XOS_INDEX": "Set in a job: its place in its array, from 0.",
    "XOS_INTERACTIVE": "Set in an ssh session and in a terminal of the console: the id of its job.",
    "XOS_JOB": "Set in a job: its job id.",
    "XOS_NODE": "Set in a job: the node that it runs on.",
    "XOS_PART": "Set in a part of a parallel job: its number, from 0.",
    "XOS_PARTS": "Set in a part of a parallel job: how many parts the job has.",
    "XOS_PROCESS": "Set in each process of a SAGA job that has several and no MPI: its number, from 0.",
    "XOS_PROCESSES": "Set with `XOS_PROCESS`: how many processes the job has.",
    "XOS_RESTARTS": "Set in a job with `--requeue-signal` that was started anew: how often. `sbatch` renames it to `SLURM_RESTART_COUNT`.",
    "XOS_RSH": "Set in a part of a parallel job: the program that runs a command in another part, as ssh would.",
    "XOS_SHELL": "Set in the grid shell.",
    "XOS_VO": "Set in a job: the virtual organisation that it runs in.",
    "XOS_VOLATILE": "Set for the command of `xos fs volatile`: the folder of its volume.",
}
"""Programs read these."""
INTERNAL = {
    "XOS_BATCH_BASH_ENV": "Set in a batch job: your own BASH_ENV, which is read after the one that defines `module`.",
    "XOS_BATCH_COMMAND": "Set in a job of `sbatch`, for `scontrol show job`: the path of its script.",
    "XOS_BATCH_CWD": "Set in a Slurm job, for `scontrol show job`: the folder in which it started.",
    "XOS_BATCH_DIR": "Set in a batch job: its private folder, which has the script and the list of running steps.",
    "XOS_BATCH_PATH": "Set in a batch job: the directories with `srun` and `module`, which every bash keeps on its PATH.",
    "XOS_BATCH_QSUB": "Set in a job of `qsub`: the folder with the commands of its batch system.",
    "XOS_BATCH_REQUEUES": "Set in a job of `sbatch` that may be requeued: the process that `scontrol requeue` ends.",
    "XOS_BATCH_SIGNAL": "Set in a Slurm job with `--signal`: the signal, and how many seconds before the time limit it is sent.",
    "XOS_BATCH_STDERR": "Set in a job of `sbatch`, for `scontrol show job`: its error file.",
    "XOS_BATCH_STDOUT": "Set in a job of `sbatch`, for `scontrol show job`: its output file.",
    "XOS_CHECK_PROTECTION": "For tests. With `--env XOS_CHECK_PROTECTION=1`, each pre-copy of the job tries write protection and checks it by a full hash.",
    "XOS_CONTAINER_BINDS": "Set in a job that may run containers: the entries that the node has added to `APPTAINER_BINDPATH`.",
    "XOS_DAEMON_RELEASE": "Set for the daemons of a node: the release that has started them, which `xos status` reads.",
    "XOS_ENDED": "Set in the job that sends a notice: how the jobs that it waited for have ended, as JSON.",
    "XOS_FAR_END": "Set for the job that copies files: the modules that its client needs, and their digest.",
    "XOS_FILE_WORK": "Set for the jobs that transfer files: the volumes that they work in, by which the agent limits their nodes.",
    "XOS_FUSE_MINOR": "For tests. The newest minor version of the FUSE protocol that new mounts speak: 37 imitates Linux 6.1, and 41 Linux 6.12.",
    "XOS_GATEWAY": "Set by a Slurm pilot for its daemons: the file that names the login node's gateway.",
    "XOS_HOME_VOLUME": "Set in a personal grid for the jobs that transfer files: the volume for which the account's home stands.",
    "XOS_JOB_NUMBER": "Set by batch commands and the agent for the shell that starts a batch job: its short number. The program does not see it.",
    "XOS_KEEP": "Set by the supervisor for a mount process: two descriptors, in which its mount outlives it.",
    "XOS_LAB_DISKS": "With `xfs`, a lab's forgetful disks have XFS in place of ext4. That needs `mkfs.xfs`.",
    "XOS_LINK": "Set by `xos fs cp` for its jobs: which of four TCP connections to the node, 0 to 3, carries a job's streams.",
    "XOS_LOGIN_SEED": "Set in an ssh session: the word from which its job id is derived.",
    "XOS_PERSONAL_JOB": "Set in the jobs of a personal grid, to a private folder of their node.",
    "XOS_PROCESS_SCRIPT": "Set for the shell that starts such processes: their script in other parts. The program does not see it.",
    "XOS_SCRIPT": "Set for the shell that starts a job of `srun` or `salloc`, or a parallel batch job: its script. The program does not see it.",
    "XOS_SPREAD": "Set in a job with `--spread`: the query for the nodes of its children.",
    "XOS_SPREAD_OUTPUT": "Set in a job with `--spread`: the device and inode of its standard output.",
    "XOS_SPREAD_PID": "Set in a job with `--spread`: its main process, which stays on its node.",
    "XOS_SPREAD_SHM": "Set in a job with `--spread` and its children: the folder of their POSIX shared memory.",
    "XOS_STREAM_FILES": "Set by batch commands for the agent: the files of a job's input and output. The program does not see it.",
    "XOS_TUNNELS": "Set for the sshd of a node: the file with the addresses at which tunnels reach the jobs on each node.",
}
"""Our programs pass these to each other, or tests set them."""


def _table(meanings: dict[str, str]) -> str:
    return table(["name", "meaning"], ([f"`{name}`", meaning] for name, meaning in meanings.items()))


def pages() -> dict[str, str]:
    """Return the page for users and that for contributors. A variable without a meaning here is an error."""
    source = "".join(path.read_text(encoding="utf-8") for suffix in ("py", "c") for path in (ROOT / "src").rglob(f"*.{suffix}"))
    if unknown := set(re.findall(r'"(XOS_[A-Z_]+)"', source)) - {*SETTINGS, *PROVIDED, *INTERNAL}:
        raise LookupError(f"give the meaning of {', '.join(sorted(unknown))} in {__file__}")
    public = ["## Variables that you set", _table(SETTINGS), "## Variables that your programs get", _table(PROVIDED)]
    return {
        "reference/settings.md": page("Environment variables", *public),
        "internals/variables.md": page("Internal environment variables", _table(INTERNAL)),
    }
