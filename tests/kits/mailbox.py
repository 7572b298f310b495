"""A web server and a mail server in one program, for a node of a lab. It prints its two ports, then what it is sent, a line of JSON each; it ends with its input.

GET answers with the path, but there is no /missing.
"""

import base64
import json
import socketserver
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


def tell(what):
    sys.stdout.write(json.dumps(what) + "\n")
    sys.stdout.flush()


class Web(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        self.answer(404 if self.path == "/missing" else 200)

    def do_POST(self):
        login = base64.b64decode(self.headers.get("Authorization", "").removeprefix("Basic ")).decode()
        tell({"kind": self.command, "body": self.rfile.read(int(self.headers["Content-Length"])).decode(), "login": login})
        self.answer(200)

    def do_PUT(self):
        self.do_POST()

    def answer(self, status):
        self.send_response(status)
        self.send_header("Content-Length", str(len(self.path) + 1))
        self.end_headers()
        self.wfile.write(f"{self.path}\n".encode())


class Mail(socketserver.StreamRequestHandler):
    def handle(self):
        to = []
        self.wfile.write(b"220 here\r\n")
        for line in self.rfile:
            if line.upper().startswith(b"RCPT TO:"):
                to.append(line[8:].strip().decode())
            if line.upper().startswith(b"DATA"):
                self.wfile.write(b"354 go on\r\n")
                tell({"kind": "mail", "to": to, "body": b"".join(iter(self.rfile.readline, b".\r\n")).decode()})
            self.wfile.write(b"221 bye\r\n" if line.upper().startswith(b"QUIT") else b"250 ok\r\n")


class WebServer(ThreadingHTTPServer):
    server_bind = socketserver.TCPServer.server_bind  # asks no name server


if __name__ == "__main__":
    servers = [WebServer(("", 0), Web), socketserver.TCPServer(("", 0), Mail)]
    for one in servers:
        threading.Thread(target=one.serve_forever, daemon=True).start()
    tell([one.server_address[1] for one in servers])
    sys.stdin.read()
