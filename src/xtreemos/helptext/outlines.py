"""The sections of the commands that have many options or subcommands.

An outline names all options or subcommands of its command; tests/t0_pure/cli/test_help.py fails if one falls under "Other".
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final


@dataclass(frozen=True, slots=True)
class Section:
    """A heading and the names below it, separated by spaces. The short help shows only the `everyday` options."""

    title: str
    everyday: str
    further: str = ""

    @property
    def names(self) -> list[str]:
        """All names, in the order of the complete help."""
        return f"{self.everyday} {self.further}".split()


@dataclass(frozen=True, slots=True)
class Outline:
    """The sections of a command. The short help of a group with sections lists only the names of its commands."""

    options: tuple[Section, ...] = ()
    commands: tuple[Section, ...] = ()


_RESOURCES: Final = Section("Resources", "--cpus --memory --time --gpus")
_JOB_RESOURCES: Final = replace(_RESOURCES, further="--no-smt --signal")
_SOFTWARE: Final = Section("Software and files", "--image --env --cwd", "--back --files --folder --file-timeouts")
_RECOVERY: Final = "--lost-after --repeatable-children --drop-connections"
_PARALLEL: Final = "--each --lose-part --spread --local-shm --adopt"
_RETENTION: Final = "--keep-daily --keep-weekly --keep-monthly"

OUTLINES: Final = {
    "xos run": Outline(
        (
            _JOB_RESOURCES,
            Section("Placement", "--on --node --why", "--reservation --within --into"),
            Section("Parallel jobs", "--nodes", f"{_PARALLEL} --part"),
            _SOFTWARE,
            Section("Node failures", "--retry --checkpoint-every", _RECOVERY),
            Section("Input and output", "", "--no-stdin --tty --no-tty -X -x --times"),
        ),
    ),
    "xos ps": Outline(
        (
            Section("Selection", "--all --since --state --label --user"),
            Section("Output", "--tree", "--why --partial --view"),
        ),
    ),
    "xos sub": Outline(
        (
            _JOB_RESOURCES,
            Section("Placement", "--on --node --why", "--reservation --within"),
            Section("Arrays and parallel jobs", "--count --nodes", f"--at-once {_PARALLEL} --independent"),
            _SOFTWARE,
            Section("Order and output", "--after --output --label", "--begin --hold --priority --later --notify --no-stdin"),
            Section("Failures", "--retry --checkpoint-every", f"--again {_RECOVERY} --requeue-signal"),
            Section("Services", "", "--name --port --share --replicas --standby --always --check --check-every"),
            Section("For programs that submit jobs", "", "--show-as --note"),
        ),
    ),
    "xos notebook": Outline(
        (_RESOURCES, Section("Placement", "--on --node", "--reservation"), Section("Environment", "--cwd --env")),
    ),
    "xos reserve": Outline(
        (
            Section("New reservation", "--time --at --cpus --memory --nodes", "--node --on --group"),
            Section("Existing reservations", "--all --end"),
        ),
    ),
    "xos up": Outline(
        (
            Section("Node", "--name --address --restart", "--grid-name --core --user"),
            Section("A new VO", "--found --admin", "--invite --password-stdin"),
            Section("Resources for jobs", "--memory --gpus", "--overbook --share --rdma --rdma-fabric --health-script"),
            Section("Disks", "--storage --disk", "--drop-disk --files --tmp --images"),
            Section("Lending times", "--hours --when-idle", "--idle-after --guests"),
            Section("Isolation of jobs", "--local-networks", "--containers"),
            Section("Web console", "", "--console --console-certificate --console-key"),
        ),
    ),
    "xos join": Outline(
        (
            Section("Node", "--name --address --core --yes", "--no-trial"),
            Section("Disks", "--storage --disk", "--files --tmp"),
            Section("Jobs", "--local-networks", "--overbook"),
            Section("Without root", "--user --slurm", "--no-sandbox --unenforced-limits --pilots --idle --setup"),
        ),
    ),
    "xos lab": Outline(
        commands=(
            Section("Labs", "up down list exec console add remove"),
            Section("Faults", "kill start freeze thaw cut heal delay loss sleep wake move"),
        )
    ),
    "xos lab up": Outline(
        (
            Section("Machines", "--name --nodes --laptop --bare", "--core --files --with --unkind"),
            Section("Sites", "--sites", "--heads --site-delay"),
        ),
    ),
    "xos fs": Outline(
        commands=(
            Section("Copying and mounting", "cp sync import export mount umount stat"),
            Section("Volumes", "volumes mkvol rmvol owner volatile quota encryption verify async-metadata events"),
            Section("Replicas and placement", "replicas disks site home site-replicas"),
            Section("Snapshots and backups", "snapshot snapshots restore backup backups recover rmbackups"),
            Section("Sharing with other VOs", "share unshare accept shares"),
            Section("Servers and repair", "health top osds drain lost scrub fsck repair-limit"),
        )
    ),
    "xos fs mkvol": Outline(
        (
            Section("Access and size", "--group --mode --quota --encrypt"),
            Section("Replicas and placement", "--replicas --disks --site", "--spread --placement --site-replicas"),
            Section("Striping", "", "--width --object"),
            Section("Integrity", "", "--verify --sync-metadata --async-metadata"),
        ),
    ),
    "xos fs backup": Outline(
        (Section("Backup", "--to --all --every --secrets", "--time-limit"), Section("Retention", _RETENTION)),
    ),
    "xos fs recover": Outline(
        (
            Section("Source", "--from --all --backup --secrets", "--removed --of"),
            Section("Recovery", "--partial", "--without --site --force"),
        ),
    ),
    "xos vo": Outline(
        commands=(
            Section("Your membership", "accept apply password totp sessions revoke default standing-on list show link"),
            Section("Members", "members invite token require-totp person role group manager until suspend unsuspend remove erase"),
            Section("Applications", "form applications approve reject"),
            Section("Other ways to log in", "provider trust robot"),
            Section("Nodes", "node personal moved oldest-release"),
            Section("Rules and limits", "policy quota budget cap share half-life chain-lifetime preempt isolate audit"),
            Section("Defaults of jobs", "defaults image checkpoint-every lost-after catalogue"),
            Section("The VO itself", "create temporary mail portal backup recover renew rescue dissolve"),
        )
    ),
    "xos vo audit": Outline(
        (Section("Entries", "-n --who --what --since --until"), Section("Logs", "--node --verify", "--all")),
    ),
    "xos vo create": Outline(
        (Section("New VO", "--admin --site --owner --label"), Section("Temporary VO", "--for --member", "--on --isolated --rules")),
    ),
    "xos vo invite": Outline(
        (
            Section("Membership", "--role --group --until"),
            Section("Invitation", "--name --mail --again", "--send"),
            Section("Rosters", "--from", "--encoding --yes"),
        ),
    ),
    "xos vo provider add": Outline(
        (
            Section("Client", "--issuer --client-id --secret-stdin --public --replace", "--auth --redirect-port"),
            Section("Admission", "--require --anybody --map"),
            Section("Scopes and claims", "", "--scope --groups-claim --name-claim --no-offline-scope --no-consent"),
        ),
    ),
}
"""By command."""
