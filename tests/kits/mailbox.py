"""A web server and a mail server in one program, for a node of a lab. It prints its two ports, then what it is sent, a line of JSON each; it ends with its input.

GET answers with the path, but there is no /missing. Mail for unknown@ is refused, and mail for full@ is deferred. Mail for mute@ is taken without a reply.
With the arguments CERTIFICATE KEY PASSWORD both listen on loopback, and mail needs STARTTLS and a log-in.
"""

import base64
import itertools
import json
import socketserver
import ssl
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

REFUSALS = {"<unknown": "550 no such user", "<full": "452 full", "<limit": "550 5.4.5 Daily user sending limit exceeded."}


def tell(what):
    sys.stdout.write(json.dumps(what) + "\n")
    sys.stdout.flush()


class Web(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        self.answer(404 if self.path == "/missing" else 200)

    def do_POST(self):
        login = base64.b64decode(self.headers.get("Authorization", "").removeprefix("Basic ")).decode()
        self.server.tell(
            {"kind": self.command, "body": self.rfile.read(int(self.headers["Content-Length"])).decode(), "login": login}
        )
        if self.path == "/mute":
            self.close_connection = True
        else:
            self.answer(200)

    def do_PUT(self):
        self.do_POST()

    def answer(self, status):
        self.send_response(status)
        self.send_header("Content-Length", str(len(self.path) + 1))
        self.end_headers()
        self.wfile.write(f"{self.path}\n".encode())


class Mail(socketserver.StreamRequestHandler):
    def say(self, line):
        self.wfile.write(f"{line}\r\n".encode())

    def start_tls(self):
        super().finish()
        self.request = self.server.tls.wrap_socket(self.request, server_side=True)
        self.setup()

    def finish(self):
        super().finish()
        self.request.close()

    def log_in(self, line):
        answer = line.split()[-1]
        if self.server.mechanism == "LOGIN":
            self.say("334 ")
            answer = self.rfile.readline()
        given = base64.b64decode(answer).decode().rpartition("\0")[2]
        self.say("235 welcome" if given == self.server.password else f"535 5.7.139 {given} is wrong")
        return given == self.server.password

    def handle(self):
        server, to, may_send = self.server, [], not self.server.password
        if server.begins_with_tls:
            self.start_tls()
        self.say(server.greeting)
        while (line := self.rfile.readline().decode()) and (verb := line[:4].upper()) != "QUIT":
            if verb == "EHLO" and server.tls:
                self.say(
                    "250-here\r\n250 " + (f"AUTH {server.mechanism}" if isinstance(self.request, ssl.SSLSocket) else "STARTTLS")
                )
            elif verb == "STAR":
                self.say("220 go on" if server.tls else "502 no TLS")
                if server.tls:
                    self.start_tls()
            elif verb == "AUTH":
                may_send = self.log_in(line)
            elif not may_send:
                self.say("530 log in first")
            elif verb == "RCPT":
                to.append(line[8:].strip())
                self.say(REFUSALS.get(to[-1].partition("@")[0], "250 ok"))
            else:
                if verb == "DATA":
                    self.say("354 go on")
                    body = b"".join(one.removeprefix(b".") for one in itertools.takewhile(b".\r\n".__ne__, self.rfile))
                    server.tell({"kind": "mail", "to": to, "body": body.decode()})
                    if to[-1].startswith("<mute@"):
                        continue
                self.say("250 ok")
        self.say("221 bye")


class MailServer(socketserver.TCPServer):
    tell = staticmethod(tell)
    mechanism, begins_with_tls = "PLAIN", False
    greeting = "220 here"

    def __init__(self, host, certificate=None, key=None, password=""):
        super().__init__((host, 0), Mail)
        self.password, self.tls = password, ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER) if certificate else None
        if self.tls:
            self.tls.load_cert_chain(certificate, key)

    def handle_error(self, request, client_address):
        if not isinstance(sys.exc_info()[1], OSError):  # clients hang up
            super().handle_error(request, client_address)


class WebServer(ThreadingHTTPServer):
    tell = staticmethod(tell)
    server_bind = socketserver.TCPServer.server_bind  # asks no name server


def certificate_command(certificate, key):
    """Return the shell command that makes a self-signed certificate for loopback."""
    kind = "-x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=mail -addext subjectAltName=IP:127.0.0.1"
    return f"openssl req {kind} -out {certificate} -keyout {key}"


if __name__ == "__main__":
    host = "127.0.0.1" if sys.argv[1:] else ""
    servers = [WebServer((host, 0), Web), MailServer(host, *sys.argv[1:])]
    for one in servers:
        threading.Thread(target=one.serve_forever, daemon=True).start()
    tell([one.server_address[1] for one in servers])
    sys.stdin.read()
