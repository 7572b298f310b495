"""The page of numeric bounds. Each `{MODULE.CONSTANT}` in its text is replaced by the value of that constant of `xtreemos`.

The name of a constant gives its unit: BYTES for a size, and S for a duration.
"""

from __future__ import annotations

import pkgutil
import re

from generated import page, table

_JOBS = {
    "arguments of a job; its environment": "{aem.jobspec.ARGV_BYTES_MAX}; {aem.jobspec.ENV_BYTES_MAX}",
    "jobs in one submission": "{names.ARRAY_TASKS_MAX}",
    "size of a submission; standard input that is copied with it": (
        "{aem.manager.signed.RECORD_BYTES_MAX}; {aem.agent.runs.submission.input.INPUT_BYTES_MAX}"
    ),
    "detached jobs of one user": "{aem.detached.model.WAITING_JOBS_MAX} waiting, and {aem.detached.model.USER_JOBS_MAX} in all",
    "submissions in an outbox": "{aem.agent.outbox.store.ENTRIES_MAX}",
    "parts of a parallel job": "{names.PARTS_MAX}",
    "retries or restores of a job": "{names.RETRY_MAX}",
    "start time of `--begin`": "{aem.detached_options.BEGIN_S_MAX} ahead",
    "generations of child jobs": "{names.DEPTH_MAX}",
    "steps of a flow; its jobs": "{aem.flow.file.STEPS_MAX}; {aem.flow.file.TASKS_MAX}",
    "threads of all processes in a job": (
        "{node.jobs.implicit_limits.THREADS_MIN}, or N * (2N + {node.jobs.implicit_limits.HELPERS_PER_RANK}) if that is more, up to a "
        "quarter of the kernel's limit. N is `--cpus`, or else the node's cores. The tasks of an array that share a sandbox share "
        "the limit. A job that has reached the limit gets a notice at its end."
    ),
    "threads of a member's jobs on a node": (
        "All jobs together get three quarters of the kernel's limit. One member gets nine tenths of what the other members leave."
    ),
    "memory without a booking": (
        "Up to a tenth of the node's memory stays free for the growth of other members' booked jobs. `/dev/shm` and other shared "
        "memory must fit into the memory that nobody has booked, or the node kills the job. Each member gets at least "
        "{node.sandbox.protection.UNBOOKED_BYTES_MIN}."
    ),
    "`/dev/shm` of a job": (
        "its `--memory`, or else half of the machine's memory; at least {foundation.jobd.sandbox.TMP_BYTES}. "
        "The content counts as the job's memory."
    ),
    "jobs on a node": (
        "{node.jobs.local.SLOTS_PER_CPU} for each core, unless its owner sets another number. Each generation of child jobs can use "
        "that many."
    ),
    "file transfers on a node": (
        "{node.jobs.auxiliary_jobs.TRANSFERS_PER_USER} of one member, and by default {node.config.TRANSFERS} in all. Each has "
        "{node.jobs.auxiliary_jobs.TRANSFER.cpus} core and {node.jobs.auxiliary_jobs.TRANSFER.memory_bytes}."
    ),
    "a notification of `--notify`": (
        "{node.jobs.auxiliary_jobs.NOTIFICATION.cpus} cores, {aem.definition.wrappers.NOTIFICATION_BYTES} and "
        "{aem.definition.wrappers.NOTIFICATION_S}"
    ),
    "the driver of a detached parallel job": (
        "{node.jobs.auxiliary_jobs.DRIVER.cpus} cores and {node.jobs.auxiliary_jobs.DRIVER.memory_bytes}"
    ),
    "processes of a job that one signal is sure to reach": "4,096",  # MAX_TREE of native/init.c
    "jobs of one user that are connected to one node at a time": "{fabric.rpc.CONNECTIONS_EACH_MAX}",
    "a deleted file that a migrating job has open": "{foundation.jobd.container.GHOST_BYTES_MAX}",
    "files in `/tmp` that a job has not used, and still takes along": "{node.checkpoint.image.tmp_selection.STAGED_BYTES_MAX}",
    "TCP connections of a migrating job": "{foundation.jobd.checkpoint_tcp_repair.SOCKETS_MAX}",
    "earlier addresses, and host names, that a migrated job keeps": "{node.jobs.earlier_addresses.ADDRESSES_MAX}",
}
_HISTORY = {
    "output of a detached job on its node": (
        "{node.jobs.local.SPOOL_BYTES_MAX} for each stream. It stays for {node.jobs.folders.SURE_S}, or for "
        "{node.jobs.folders.KEEP_S} while the older output fits into 1 GiB and a tenth of the disk. A node keeps the output of its "
        "latest {node.jobs.folders.KEEP_MAX} jobs, or of up to {node.jobs.folders.UNSAVED_MAX} whose home has not taken a copy, "
        "and of fewer on a disk below 3 GiB."
    ),
    "output of all detached jobs on a node": (
        "Running jobs get a quarter of the free space, or less where file servers would lack room. One member gets nine tenths of "
        "what the others leave of that. Beyond that share "
        "and {foundation.jobd.spool.ASSURED_BYTES}, a stream is cut and its job fails; if the job is killed, only the copy in the "
        "home stays. Ended jobs get as much again, beyond which the member with the most output loses the largest."
    ),
    "saved output in a home": (
        "The default is 30 days and 1 GiB, where each file counts as at least {node.output.retention.FILE_BYTES_MIN}. One stream "
        "keeps {node.output.retention.STREAM_BYTES_MAX}, and at most a quarter of that quota and an eighth of the free space."
    ),
    "ended jobs in `xos ps -a`": "{aem.detached.model.LISTED_S}",
    "ended detached jobs that `xos logs`, `stat`, `wait` and `ps --since` know": (
        "For {aem.detached.model.KEEP_ENDED_S}, the latest {aem.detached.model.KEEP_ENDED_MAX} of the VO or site, and "
        "{aem.manager.state.history.OLDER_MAX} older ones. The member who has most of the older ones loses them first. A member's "
        "single jobs, arrays of up to {aem.manager.state.history.SMALL_ARRAY_TASKS} tasks, and larger arrays have equal shares."
    ),
    "ended foreground jobs in `xos ps --since`": (
        "{node.jobs.attempt_store.KEEP_ENDED_S}, and {node.jobs.history.ROWS_MAX} jobs in one answer"
    ),
    "failed tasks that `xos sub --again` can repeat": (
        "those of each member's latest {aem.manager.retention.ENDED_MAX} failed submissions, while the job is known and the queue "
        "has space"
    ),
}
_FILES = {
    "length of a file name": "{xtreemfs.model.NAME_BYTES_MAX}",
    "size of a file": "the limit of one disk (16 TiB with ext4), times the stripe width",
    "hard links to a file": "{xtreemfs.model.LINKS_MAX}",
    "stripe width; replicas of a file": "{xtreemfs.model.WIDTH_MAX} nodes; {xtreemfs.model.COPIES_MAX}",
    "snapshots of a volume": "{xtreemfs.mrc.machine.snapshots.SNAPSHOTS_MAX}, plus those of running backups",
    "retention of nightly snapshots": "{xtreemfs.mrc.machine.snapshots.NIGHTS_MAX} days",
    "a member's volumes for checkpoints, for images and for shared memory": (
        "{xtreemfs.mrc.automatic.EACH_KIND_MAX} of each kind. Rules about `mkvol` apply to further ones."
    ),
    "an extended attribute; all those of a file": "{xtreemfs.model.XATTR_BYTES_MAX}; {xtreemfs.mrc.machine.model.XATTRS_BYTES_MAX}",
    "open files on a node; locked ranges on a node": (
        "{xtreemfs.client.operations.files.OPEN_FILES_MAX}; {xtreemfs.lease.locks.ROWS_PER_CLIENT_MAX}. "
        "A member gets up to nine tenths of what the other members leave, and then ENFILE or ENOLCK."
    ),
    "open directories on a node": "{xtreemfs.client.operations.folders.OPEN_DIRS_MAX}, shared in the same way",
    "different files that are being executed on a node": "{xtreemfs.client.operations.open_shares.EXECUTED_MAX}, shared in the same way",
    "written data that a node has not sent yet": (
        "{xtreemfs.client.data.limits.DIRTY_BYTES_MAX}, and about twice as much in an outage. Then writers wait."
    ),
    "a software image": (
        "{images.convert.IMAGE_BYTES_MAX}, {images.importing.LAYERS_MAX} layers, {images.catalog.NAMES_MAX} names, and "
        "{images.catalog.DEPTH_MAX} levels of directories"
    ),
}
_VOS = {
    "length of the name of a member or VO; of a node": "31 characters; 63 characters",
    "groups of a member": "{vo.model.GROUPS_MAX}",
    "a login session; its credentials": "{vo.model.SESSION_S_MAX}; {vo.model.CREDENTIAL_S_MAX}, renewed automatically",
    "an invitation; a join token": "{vo.model.INVITE_S}; {vo.model.JOIN_S}, or 1 hour for the token of `xos up --found`",
    "revoked keys": "No bound. NATS refuses {vo.pki.revocation.LISTED_MAX} at once; a client with an older key is disconnected when it connects.",
    "the difference between two clocks": "{vo.model.SKEW_S}",
    "a token for transient nodes": "{vo.cda.nodes.membership.TRANSIENT_TOKEN_S_MAX}, and {vo.model.TRANSIENT_COUNT_MAX} joins",
    "the silence after which a transient node is removed": (
        "from {vo.cda.nodes.membership.SILENCE_S_MIN} to {vo.cda.nodes.membership.SILENCE_S_MAX}. Its checkpoints can then be "
        "restored for {vo.records.checkpoint_signers.TRANSIENT_S}."
    ),
    "labels of a node": (
        "{foundation.values.attested_attributes.LABELS_MAX}. A label, site or owner has up to 64 letters, digits and `_.:/+-`."
    ),
    "caps of a VO": "{vo.cda.settings.caps.CAPS_MAX}",
    "the period of a budget with `--since`": "It begins at most 366 days ago, and counts the last 400 days.",
    "temporary VOs": (
        "{vo.cda.settings.temporary_vos.EACH_MAX} of one member and {vo.cda.settings.temporary_vos.ALL_MAX} in all, each with up to "
        "{vo.cda.settings.temporary_vos.MEMBERS_MAX} members"
    ),
    "VOs of a grid": (
        "Each VO reserves its log of submissions, at least {aem.manager.nats_adapter.SUBMISSIONS_BYTES_LEAST}, on every core node. "
        "A core node reserves at most {fabric.natsserver.DISK_BYTES_MAX} in all, and less on a small disk."
    ),
    "the log of submissions": (
        "{aem.manager.nats_adapter.SUBMISSIONS_BYTES_MAX}, and less on small disks. One member's unfinished jobs can take 80 % of "
        "the space that the others leave. The member's own agent checks this share."
    ),
    "the job manager's log": (
        "Twice the size of the known jobs' records plus 4 MiB, and one more copy during a compaction. This space is not reserved. "
        "If the storage of a core node's message server is full, free some disk space, and type `xos down` and `xos up`."
    ),
    "logs of replicated and shared objects": (
        "A VO has 4 streams of {infra.log.service.STREAM_BYTES_MAX}, and less on small disks. Once a stream is 75 % full, a user "
        "whose logs take at least 1/{infra.log.shares.SMALL_PART} of it cannot append to them. At 87.5 %, that user cannot store "
        "snapshots of objects either. Many small objects can count as {infra.log.shares.UNIT_BYTES} each."
    ),
    "processes that read one such stream; durable subscriptions whose topics begin with the same word": (
        "1,024 each. Once 768 are in use, a user who already has 32 gets no more."
    ),
}
_SECTIONS = {"Jobs": _JOBS, "Output and history of jobs": _HISTORY, "Files": _FILES, "VOs and messages": _VOS}
_SIZES = {"GiB": 1 << 30, "MiB": 1 << 20, "KiB": 1 << 10, "bytes": 1}
_DURATIONS = {"days": 86400, "hours": 3600, "minutes": 60, "seconds": 1}


def shown(name: str, value: float) -> str:
    """Return the value of a constant in the largest unit that divides it. A duration is more than 1 of its unit."""
    words = re.split(r"[._]", name.upper())
    if "BYTES" in words:
        return next(f"{value // size:,.0f} {unit}" for unit, size in _SIZES.items() if value % size == 0)
    if "S" in words:
        return next(f"{value // size:,.0f} {unit}" for unit, size in _DURATIONS.items() if value % size == 0 and value > size)
    return f"{value:,.10g}"


def _filled(text: str) -> str:
    return re.sub(r"\{([\w.]+)\}", lambda found: shown(found[1], pkgutil.resolve_name(f"xtreemos.{found[1]}")), text)


def pages() -> dict[str, str]:
    """Return the page of bounds."""
    sections = []
    for title, rows in _SECTIONS.items():
        sections += [f"## {title}", table(["what", "bound"], ([what, _filled(bound)] for what, bound in rows.items()))]
    intro = "[Limits](../limits.md) lists the missing features. The notes of a command's `--help` have the bounds of that command."
    return {"reference/bounds.md": page("Bounds", intro, *sections)}
