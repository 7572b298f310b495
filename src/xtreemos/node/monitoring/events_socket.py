"""The socket on which programs report events (`xos event`). A VO's jobs see it as `/run/xos/app/events.sock`.

There is one socket for each VO, so it adds nothing to the start of a job. Any process may report about a live job of its own
user, whom the kernel identifies. The request is one packet with the job's id and the arguments, each ended by NUL. The reply is
one packet with an exit code and a line of text. The agent of a parallel job sends its notices in the same way
(`trail.NOTICE_FOR`). Only those from outside all jobs reach a job's output: a job with `--files` may not write to another one's.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from collections import Counter
from typing import Any

from xtreemos.aem.usage_samples import ADVICE_FOR, EVENTS_SOCKET, LOGGED, NOTICE_FOR
from xtreemos.errors import PermissionRefused, UsageError, XosError
from xtreemos.foundation.ipc.listener import accept_each
from xtreemos.foundation.ipc.peer_credentials import peer_ids
from xtreemos.foundation.ipc.socketpaths import bind_path
from xtreemos.foundation.ipc.untrusted_sockets import GuestSocket
from xtreemos.foundation.util.async_tasks import Tasks, despite_full_disk
from xtreemos.node.jobs import notices
from xtreemos.node.jobs.app_folder import folder_of
from xtreemos.node.jobs.local import LocalJobs
from xtreemos.node.jobs.process_lookup import is_outside_jobs
from xtreemos.node.monitoring.samples import Samples

PACKET_BYTES_MAX = 4096
WAIT_S = 2.0
OPEN_MAX = 8
"""Connections of one user at a time; `xos event` tries again when it is turned away."""
PAUSE_S = 0.02
"""Each keeps its place so long after the answer: a loop of events must not keep the daemon busy."""
HELP = b"usage: xos event [NAME=NUMBER]... [WORD]...\n\nTell figures and a line of text, for `xos stat`.\n"


class _Door:
    def __init__(self, vo: str, jobs: LocalJobs, samples: Samples) -> None:
        self._vo, self._jobs, self._samples = vo, jobs, samples
        self._open: Counter[int] = Counter()
        self.tasks = Tasks()

    def take(self, sock: socket.socket, _address: Any) -> None:
        pid, uid = peer_ids(sock)
        if self._open[uid] >= OPEN_MAX:
            sock.close()
            return
        self._open[uid] += 1
        self.tasks.start(self._serve(sock, pid, uid), "event")

    async def _serve(self, sock: socket.socket, pid: int, uid: int) -> None:
        loop = asyncio.get_running_loop()
        try:
            with sock, contextlib.suppress(ConnectionError, TimeoutError):  # who does not wait for his answer gets none
                sock.setblocking(False)
                async with asyncio.timeout(WAIT_S):
                    packet = await loop.sock_recv(sock, PACKET_BYTES_MAX + 1)
                    await self._jobs.wait_life()
                    await loop.sock_sendall(sock, self._answer(packet, pid, uid))
            await asyncio.sleep(PAUSE_S)
        finally:
            self._open[uid] -= 1

    def _answer(self, packet: bytes, pid: int, uid: int) -> bytes:
        job, *words = packet.decode(errors="replace").removesuffix("\0").split("\0")
        if words in (["--help"], ["-h"]):
            return b"\0" + HELP
        try:
            if len(packet) > PACKET_BYTES_MAX:
                raise UsageError(f"xos event: the words are longer than {PACKET_BYTES_MAX} bytes", "write more to standard output")
            account = self._jobs.accounts.by_uid(uid)
            if account is None or account.vo != self._vo:
                raise PermissionRefused(f"user {uid} of this machine is no member of VO {self._vo}")
            is_logged, job = job.startswith(LOGGED), job.removeprefix(LOGGED)
            if is_logged and not is_outside_jobs(self._jobs, pid):
                raise PermissionRefused("a job cannot add notices to a job's output", "write to standard error")
            running = self._jobs.find(job.removeprefix(NOTICE_FOR).removeprefix(ADVICE_FOR)[:20], self._vo, account.user)
            text, is_advice = " ".join(words), job.startswith(ADVICE_FOR)
            if is_logged and job.startswith((NOTICE_FOR, ADVICE_FOR)):
                self._jobs.record(running, [text], is_advice=is_advice)
            elif job.startswith((NOTICE_FOR, ADVICE_FOR)):  # the driver has written it itself
                notices.add(self._jobs.paths.jobs / running.key, text, is_detached=False, is_advice=is_advice, is_written=True)
            else:
                self._samples.to_change(running).hear(words, time.time())
        except XosError as error:
            return bytes([error.exit_code]) + f"xos: {error.line()}\n".encode()
        return b"\0"


async def serve_events(vo: str, jobs: LocalJobs, samples: Samples) -> None:
    """Take the events of a VO's jobs until cancelled."""
    path = folder_of(jobs.paths, vo) / EVENTS_SOCKET
    listener = GuestSocket(socket.AF_UNIX, socket.SOCK_SEQPACKET)

    async def bind() -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.unlink(missing_ok=True)
        bind_path(listener, path)

    await despite_full_disk(bind, "the socket for the jobs' events")
    path.chmod(0o666)
    listener.listen(128)
    door = _Door(vo, jobs, samples)
    close = accept_each(listener, door.take)
    try:
        await asyncio.Event().wait()
    finally:
        close()
        await door.tasks.close()
