"""Serve OGSA-BES on 127.0.0.1 for the user who is logged in here, until Ctrl-C.

Who may call: programs of this machine that know the password, which is new at each start, in a file that only this user can read. They act as this user.
"""

from __future__ import annotations

import argparse
import os
import secrets
import sys
import tempfile
import threading
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from xtreemos.adapters.bes.factory import Factory
from xtreemos.errors import EXIT_FAILURE, XosError
from xtreemos.jobs.client import Jobs

REQUEST_BYTES_MAX = 256 << 10
CLIENTS_MAX = 64
SILENT_S = 10.0


class Door(ThreadingHTTPServer):
    """A thread for each request."""

    request_queue_size = CLIENTS_MAX

    def __init__(self, port: int, jobs: Jobs, password: str) -> None:
        super().__init__(("127.0.0.1", port), _Handler)
        self.address = f"http://127.0.0.1:{self.server_port}/"
        self.factory = Factory(jobs, self.address, password)

    def verify_request(self, request: Any, client_address: Any) -> bool:  # noqa: ARG002  # all come from this machine
        return threading.active_count() <= CLIENTS_MAX


class _Handler(BaseHTTPRequestHandler):
    server: Door
    timeout = SILENT_S

    def do_POST(self) -> None:
        length = self.headers.get("Content-Length", "")
        if not length.isdecimal():
            self.send_error(HTTPStatus.LENGTH_REQUIRED)
        elif len(length) > 9 or int(length) > REQUEST_BYTES_MAX:
            self.send_error(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, f"A request has at most {REQUEST_BYTES_MAX >> 10} KiB")
        else:
            is_good, answer = self.server.factory.answer(self.rfile.read(int(length)))
            self.send_response(HTTPStatus.OK if is_good else HTTPStatus.INTERNAL_SERVER_ERROR)  # as SOAP has it for all faults
            self.send_header("Content-Type", "text/xml; charset=utf-8")
            self.send_header("Content-Length", str(len(answer)))
            self.end_headers()
            self.wfile.write(answer)

    def log_message(self, *_words: Any) -> None:
        """What was submitted, `xos ps` shows."""


def _keep(password: str, path: Path) -> None:
    """Write a new file that is ours alone, whatever was there before."""
    descriptor, part = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}")
    with os.fdopen(descriptor, "w") as file:
        file.write(password + "\n")
    os.replace(part, path)


def main() -> int:
    """Returns the exit code, as `xos` has them."""
    parser = argparse.ArgumentParser("python -m xtreemos.adapters.bes", description=__doc__)
    parser.add_argument("--port", type=int, default=0, help="by default a free one")
    parser.add_argument("--vo", help="the VO, if you are logged in to several")
    parser.add_argument(
        "--password-file", type=Path, default=Path.home() / ".xos-bes-password", help="where the password is written"
    )
    options = parser.parse_args()
    password = secrets.token_urlsafe(24)
    try:
        jobs = Jobs(options.vo)
        jobs.nodes()  # who is not logged in hears it here
        with Door(options.port, jobs, password) as door:
            _keep(password, options.password_file)
            print(f"{door.address} serves BES; the password is in {options.password_file}", flush=True)
            door.serve_forever()
    except XosError as error:
        print(f"xos: {error.line()}", file=sys.stderr)
        return error.exit_code
    except (OSError, OverflowError) as error:
        print(f"xos: BES cannot be served: {error}", file=sys.stderr)
        return EXIT_FAILURE
    except KeyboardInterrupt:
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())
