"""How a node enters a VO: the first one by founding it, others by a token. Keys are made here and stay on the machine."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from xtreemos.aem.manager.nats_adapter import SUBMISSIONS_BYTES_LEAST
from xtreemos.errors import EXIT_TRY_LATER, EXIT_UNREACHABLE, RemoteError, TryLater, XosError
from xtreemos.fabric import diskroom, rpc, stream
from xtreemos.fabric.caller import Caller
from xtreemos.fabric.errors import ApiError
from xtreemos.fabric.natsserver import DISK_BYTES_MAX
from xtreemos.fabric.sysaccount import SystemAccount
from xtreemos.foundation import releases
from xtreemos.foundation.paths import NodePaths
from xtreemos.foundation.values.attested_attributes import Attested
from xtreemos.names import member_of
from xtreemos.node.config import NodeConfig, node_of
from xtreemos.node.supervisor.startup import Startup
from xtreemos.node.vo.owner_key import owner_key
from xtreemos.node.vo.runtime import VoRuntime, connect_fabric
from xtreemos.vo.client.cda_client import CdaClient, Issued
from xtreemos.vo.model import Consent, Credentials
from xtreemos.vo.pki.authority_keys import GridSecrets, VoSecrets, issue_server, load_vo, new_server_key
from xtreemos.vo.pki.credentials import SessionKeys
from xtreemos.vo.pki.tokens import parse_token, sign_consent
from xtreemos.vo.records.document import Trust, open_document
from xtreemos.vo.records.grid_file import GridFile, VoEntry

if TYPE_CHECKING:  # only heads load these (`node/head_modules.py`)
    from xtreemos.vo.cda.server import Cda

log = logging.getLogger(__name__)

EMPTY_GRID = GridFile()
PLACED_S = 600.0  # a new core node gets copies of all that the fabric holds
ANSWER_S = 120.0  # it serves the VO, and has asked the other core nodes
LOOK_S = 0.2
SILENT_S = 5.0
RELAYED_LINE = "others cannot reach this machine, so it calls out: programs come by the core nodes, and it keeps no files"


def trust_of(secrets: VoSecrets) -> Trust:
    """Return the VO as verifiers see it."""
    return open_document(secrets.document, root_sha256=secrets.root_sha256, vo=secrets.vo)


def provisional(secrets: VoSecrets, node: str) -> Issued:
    """Keys without certificates, for the first moments of a VO, when nobody could issue any yet."""
    nothing = Credentials(
        vo=secrets.vo, name=node, sid="", serial=0, issued_at=0, expires_at=0, ends_at=0, roles=(), ssh="", nats="", x509=()
    )
    return Issued(SessionKeys.fresh(), nothing, trust_of(secrets))


async def open_first(
    node: str,
    entry: VoEntry,
    folder: Path,
    grid: GridSecrets,
    system: SystemAccount,
) -> VoRuntime:
    """Open a VO that was founded this moment: its buckets are made, its CDA answers to this process only."""
    secrets = load_vo(folder)
    issued = provisional(secrets, node)
    fabric = await connect_fabric(node, entry, issued, secrets, wait_s=20)
    runtime = VoRuntime(node=node, entry=entry, folder=folder, issued=issued, fabric=fabric, secrets=secrets)
    try:
        await runtime.serve_core(grid, system, None, first=True)
    except XosError as error:
        await abandon(runtime)
        if isinstance(error, ApiError) and error.err_code == stream.NO_STORAGE:
            raise TryLater(*await _shortage(system, folder.parents[2])) from error
        raise
    return runtime


async def abandon(runtime: VoRuntime) -> None:
    """Close a VO whose founding has failed, and delete its streams, which would keep their storage for good."""
    from xtreemos.fabric.store import deletion

    try:
        async with deletion.announced(NodePaths(runtime.folder.parents[2]).fabric, runtime.issued.trust.document.nats_account):
            for name in await stream.stream_names(runtime.fabric):
                await stream.api(runtime.fabric, f"STREAM.DELETE.{name}")
    except XosError as error:
        log.warning("VO %s was not founded, and its empty streams remain: %s", runtime.vo, error)
    finally:
        await runtime.close()


async def _shortage(system: SystemAccount, folder: Path) -> tuple[str, str]:
    storage = {
        node_of(server.name): (int(own["stats"]["reserved_storage"]), int(own["config"]["max_storage"]))
        for server in await system.servers()
        if (own := server.varz.get("jetstream") or {}).get("stats")
    }
    return diskroom.shortage(storage, SUBMISSIONS_BYTES_LEAST, DISK_BYTES_MAX, folder)


async def join_self(cda: Cda, trust: Trust, paths: NodePaths, config: NodeConfig, attested: Attested) -> Issued:
    """Let the founding node join its own VO, by the very calls that any other node makes."""
    anybody, local = Caller("anonymous", vo=trust.vo), Caller("local", uid=0)
    token = parse_token(
        (await cda.call("resource_invite", local, {"core": True, "attested": msgspec.to_builtins(attested)}))["token"]
    )
    found = await cda.call("challenge", anybody, {"purpose": "join", "subject": config.name})
    keys = SessionKeys.fresh()
    public, proofs = keys.public(), keys.prove(trust.vo, found["sid"], found["challenge"])
    consent = Consent(vo=trust.vo, node=config.name, core=True, at=int(time.time()), x509_public=public.x509)
    answer = await cda.call(
        "join_node",
        anybody,
        {
            "id": token.id,
            "secret": token.secret,
            "node": config.name,
            "addresses": [config.address],
            "challenge": found["challenge"],
            "keys": {name: getattr(public, name) for name in ("ssh", "nats", "x509")},
            "proofs": {name: getattr(proofs, name) for name in ("ssh", "nats", "x509")},
            "consent": sign_consent(consent, owner_key(paths)),
            "extra": {},
            "release": str(releases.CURRENT),
        },
    )
    return Issued(keys, Credentials.from_bytes(answer["credentials"]), trust)


class Place(msgspec.Struct, frozen=True):
    """A lost core node's place: the new server's name, all route listeners, and the VOs' account tokens by key."""

    server: str
    peers: list[str]
    accounts: dict[str, str]


def core_parcel(grid: GridSecrets, node: str, addresses: tuple[str, ...], place: Place | None, *, grows: bool) -> dict[str, Any]:
    """What a further core node needs to carry the fabric, at once if there is a `place` or the grid `grows`; travels only in the answer to a core token."""
    key, pem = new_server_key()
    return {
        "grid_secrets": grid.to_bytes(),
        "cert": issue_server(grid, key.public_key(), node=node, addresses=addresses, now=int(time.time())),
        "key": pem,
        "place": place and msgspec.to_builtins(place),
        "grows": grows,
    }


async def leave(runtime: VoRuntime, node: str) -> None:
    """Tell the VO that this node is gone. TryLater: it may not have heard it."""
    client = CdaClient(runtime.issued.trust, runtime.entry.endpoints, lambda: runtime.issued.identity)
    method = "personal_remove" if member_of(node) else "remove_node"
    try:
        await client.revoke_own(method, {"node": node})
    except XosError as error:
        raise TryLater(f"the VO could not be told: {error.message}", "try `xos leave` again") from error


async def tell_joined(paths: NodePaths, vo: str, *, core: bool) -> None:
    """Have xosd serve the VO; if this machine becomes one of three `core` nodes, wait until it has copies of everything, and say how far it is."""
    before, end = None, time.monotonic() + PLACED_S
    silent, told, since_s = "", "", 0.0  # which other core node does not answer, of which that was said, and since when
    while True:
        answer = await Startup(paths, "xosd", idle_s=ANSWER_S).wait(lambda: _ask_joined(paths, vo, core=core))
        if shut := answer.get("shut"):
            say(shut_line(shut))
        if answer.get("relays"):
            say(RELAYED_LINE)
        if (missing := answer.get("missing", "")) != silent:
            silent, since_s = missing, time.monotonic()
        if silent not in ("", told) and time.monotonic() - since_s > SILENT_S:  # one that starts anew answers soon
            say(
                f"the grid grows when core node {silent} answers: start it, or if it is lost: xos vo node remove {silent.split()[0]}"
            )
            told = silent
        copied = answer.get("copied", (0, 0))
        if copied is not None and copied[0] == copied[1]:
            return
        if copied not in (None, before):
            say(f"step 2 of 2: it copies what the core nodes hold; {copied[0]} of {copied[1]} streams are whole")
            before = copied
        if time.monotonic() > end:
            raise TryLater(*_late(paths, vo, copied))
        await asyncio.sleep(LOOK_S)  # the servers tell nobody when they have copied a stream


async def _ask_joined(paths: NodePaths, vo: str, *, core: bool) -> dict[str, Any]:
    with contextlib.closing(await rpc.connect_unix(paths.admin_socket)) as peer:
        try:
            return dict(await peer.call("vo.joined", {"vo": vo, "placed": core}, timeout_s=None))
        except RemoteError as error:
            if core and error.exit_code in (EXIT_TRY_LATER, EXIT_UNREACHABLE):  # the other core nodes are still restarting
                return {"copied": None}
            raise


def _late(paths: NodePaths, vo: str, copied: tuple[int, int] | None) -> tuple[str, str]:
    """Return what is said, and the hint, if a core node does not get its copies."""
    if copied is None:
        return (
            "this machine is in the VO, but the grid has not grown to three core nodes yet",
            "it does so by itself when all three are up",
        )
    return (
        f"this machine is a core node, but has only {copied[0]} of {copied[1]} streams of VO {vo} whole: no other core node may be lost yet",
        f"it continues by itself; see {paths.log}/nats-server.log",
    )


def shut_line(address: str) -> str:
    """Say that others cannot reach this machine at `ADDRESS:PORT`, and what to do."""
    return f"other nodes cannot reach this one at {address}: open the port; until then no program comes here"


def say(line: str) -> None:
    """Tell who waits for a command how far it is."""
    print(f"xos: {line}", file=sys.stderr, flush=True)
