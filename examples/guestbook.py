"""A web service that loses no request while machines are switched off: `python3 guestbook.py PORT`.

The book is a replicated object, whose members are jobs. The web server keeps nothing, so one may run on every machine. It listens on 127.0.0.1,
and everybody on its machine may read and sign.
"""

import sys
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from xtreemos.replicated import replicated

GROUP = "demo.guestbook"
ENTRY_BYTES_MAX = 200
KEPT = 1000


@replicated
class Guestbook:
    """Numbered entries. Each member has all of them, and carries out each call once."""

    def __init__(self) -> None:
        self.count = 0
        self.entries: list[str] = []

    def sign(self, text: str) -> str:
        self.count += 1
        self.entries = [*self.entries[1 - KEPT :], f"{self.count} {text}\n"]
        return self.entries[-1]

    def read(self) -> str:
        return "".join(self.entries)


class Front(BaseHTTPRequestHandler):
    """GET reads the book, POST signs it."""

    def do_GET(self) -> None:
        self.ask("read")

    def do_POST(self) -> None:
        length = self.headers.get("Content-Length", "")
        if not length.isdecimal() or int(length) > ENTRY_BYTES_MAX:
            self.answer(HTTPStatus.BAD_REQUEST, f"send at most {ENTRY_BYTES_MAX} bytes\n")
            return
        text = self.rfile.read(int(length)).decode(errors="replace")
        self.ask("sign", "".join(filter(str.isprintable, text)))

    def ask(self, method: str, *arguments: str) -> None:
        try:
            text = getattr(Guestbook.at(GROUP), method)(*arguments)  # waits while the grid mends itself
        except OSError as error:
            self.answer(HTTPStatus.SERVICE_UNAVAILABLE, f"{error}\n")
        else:
            self.answer(HTTPStatus.OK, text)

    def answer(self, status: HTTPStatus, text: str) -> None:
        self.send_response(status)
        self.send_header("Content-Type", "text/plain; charset=utf-8")
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_words: object) -> None:
        """The book is the log."""


if __name__ == "__main__":
    with ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Front) as server:
        print(f"http://127.0.0.1:{server.server_port}/", flush=True)
        server.serve_forever()
