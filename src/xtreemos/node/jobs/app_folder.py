"""The application folder of each VO on this node, which the VO's jobs see as `/run/xos/app`.

It holds the socket of the topic proxy (`infra/door.py`). For jobs that have no installation of XtreemOS, it also holds the batch
commands and the Python clients of jobs, futures, topics, overlays, groups and temporary VOs.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from xtreemos.aem.folders import OVERRIDES
from xtreemos.errors import PermissionRefused, RemoteError
from xtreemos.fabric.link import Credentials
from xtreemos.foundation import batchfiles
from xtreemos.foundation.identity.accounts import Accounts
from xtreemos.foundation.jobd.sandbox import Bind
from xtreemos.foundation.paths import NodePaths, below
from xtreemos.foundation.tools import modules, native
from xtreemos.infra.proxy_launcher import SOCKET, ProxyLauncher, SiteWay
from xtreemos.infra.wire import Unconfirmed
from xtreemos.transfer import sealed
from xtreemos.vo.cda.settings.topic_tokens import ByTicket, SiteTokens, TicketNeeded, Tokens, TopicTokens

if TYPE_CHECKING:
    from xtreemos.node.vo.runtime import VoRuntime

INNER_FOLDER: Final = "/run/xos/app"
SOCKET_FOLDER: Final = "t"
"""Holds the socket, to which `door.sock` is a link. A sandbox without topics has another folder mounted here: a mount on the socket
itself would vanish when the next daemon replaces it. The name is short because the path of a socket has at most 107 bytes."""
PART_SSH: Final = "parts/ssh"
"""A link to the program that only parts of parallel jobs have beside INNER_FOLDER (`native/part.c`)."""
CLIENT: Final = (
    "__init__.py", "errors.py", "urls.py", "topics.py", "durable.py", "replicated.py", "overlay.py", "foundation/__init__.py", "foundation/query.py",
    "groups/__init__.py", "groups/bus.py", "groups/calls.py", "groups/copies.py", "groups/log.py", "groups/refusals.py", "groups/rounds.py",
    "groups/passive/__init__.py", "groups/passive/machine.py", "groups/passive/member.py",
    "oss/__init__.py", "oss/loose.py", "oss/machine.py", "oss/replica.py", "oss/sharing.py",
    "infra/__init__.py", "infra/log/__init__.py", "infra/log/names.py", "infra/log/wire.py", "infra/log/machine.py",
    "aem/flow/notice.py", "aem/folders.py", "aem/definition/__init__.py", "aem/definition/keys.py", "aem/definition/wrappers.py",
    "aem/definition/labels.py", "aem/redirect.py", "aem/released_texts.py",
    *(f"{name.removeprefix('xtreemos.').replace('.', '/')}.py" for name in sorted(sealed.MODULES)),
    "infra/kept/__init__.py", "infra/kept/model.py",
    "infra/overlay/__init__.py", "infra/overlay/machine.py", "infra/overlay/shapes.py", "infra/overlay/wire.py",
    "names.py", "foundation/demands.py", "foundation/gpus.py", "foundation/attributes.py", "foundation/clocks.py", "foundation/namelists.py", "foundation/paths.py", "foundation/signals.py", "foundation/tools.py",
    "foundation/jobd/__init__.py", "foundation/jobd/reasons.py", "aem/__init__.py",
    "xosaga/__init__.py", "xosaga/model.py", "xosaga/temporary.py", "foundation/portable.py",
    "foundation/plantable.py", "foundation/platform.py", "foundation/exits.py", "foundation/distribution.py", "foundation/releases.py",
    "adapters/__init__.py", "adapters/drmaa.py", "aem/definition/prologue.py", "foundation/batchfiles.py", "foundation/documents.py", "foundation/stdout.py",
    "foundation/terminal_text.py", "foundation/gpu_use_text.py",
    "aem/jsdl.py", "adapters/gridrpc.py",
    *(
        str(path.relative_to(modules() / "xtreemos"))
        for pattern in ("adapters/batch/*.py", "adapters/bridge/*.py", "saga/*.py", "futures/*.py", "jobs/*.py", "aem/scheduling/*.py", "aem/scheduling/attributes/*.py")
        for path in sorted((modules() / "xtreemos").glob(pattern))
        if path.parent.name != "scheduling" or path.stem not in ("family", "holds", "wire")  # these need msgspec
    ),
    *(f"adapters/java/{path.name}" for path in sorted((modules() / "xtreemos/adapters/java").iterdir()) if path.is_file()),
)  # fmt: skip
"""Files of the package with which those clients need nothing but the standard library."""


def folder_of(paths: NodePaths, vo: str) -> Path:
    """Return the folder that jobs of a VO see."""
    return below(paths.run, "app", vo)


def without_topics(job_folder: Path) -> Bind:
    """Return the mount that hides the socket from a job. Clients find a plain file in its place, and report the isolation."""
    cover = job_folder / "no-topics"
    cover.mkdir(exist_ok=True)
    cover.chmod(0o755)
    (cover / SOCKET).touch()
    return Bind(str(cover), f"{INNER_FOLDER}/{SOCKET_FOLDER}", writable=False)


def furnish(paths: NodePaths, vo: str) -> Path:
    """Make the folder that the jobs of a VO see, and return the path for the door's socket."""
    folder = folder_of(paths, vo)
    for name in CLIENT:
        batchfiles.write(folder / "xtreemos" / name, (modules() / "xtreemos" / name).read_bytes(), 0o644)
    batchfiles.provide(folder)
    if prefix := native("c"):  # the C libraries, where their pkg-config files send a program that does not see the installation
        for file in filter(Path.is_file, prefix.rglob("*")):
            batchfiles.write(folder / "xtreemos/native/c" / file.relative_to(prefix), file.read_bytes(), 0o755)
    if program := native("sync"):
        batchfiles.write(folder / Path(OVERRIDES).relative_to(INNER_FOLDER) / "sync", program.read_bytes(), 0o755)
    (folder / PART_SSH).parent.mkdir(exist_ok=True)
    if not (folder / PART_SSH).is_symlink():
        (folder / PART_SSH).symlink_to("../../part")
    door = Path(SOCKET_FOLDER, SOCKET)
    (folder / SOCKET_FOLDER).mkdir(exist_ok=True)
    if not (folder / SOCKET).is_symlink():
        (folder / SOCKET).unlink(missing_ok=True)
        (folder / SOCKET).symlink_to(door)
    return folder / door


def keeper_for(paths: NodePaths, runtime: VoRuntime, accounts: Accounts, by_ticket: ByTicket, at_site: SiteTokens) -> ProxyLauncher:
    """Return who keeps the door of a VO, its folder made. `at_site` is used if the node's site has heads."""
    door = furnish(paths, runtime.vo)

    async def vouch(tokens: Tokens, uid: int, refused: str) -> tuple[str, Credentials]:
        account = accounts.by_uid(uid)
        if account is None or account.vo != runtime.vo:
            raise PermissionRefused(
                f"user {uid} of this machine is no member of VO {runtime.vo}", f"log in: xos login USER@{runtime.vo}"
            )
        try:
            return account.user, await tokens.get(account.user, refused=refused)
        except RemoteError as error:
            if error.code != TicketNeeded.code:
                raise
            raise Unconfirmed(error.message, error.hint) from error  # an agent may bring a ticket, or a manager return

    at_core, ca = TopicTokens(runtime.core, lambda: runtime.issued, by_ticket), runtime.issued.trust.document.fabric_ca
    site = None if runtime.fabric is runtime.core_fabric else SiteWay(runtime.site, runtime.fabric, partial(vouch, at_site))
    return ProxyLauncher(door, runtime.core_fabric, ca, partial(vouch, at_core), vo=runtime.vo, mode=0o666, site=site)
