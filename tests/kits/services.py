"""For tests of services: a web server that says where it runs, and a client that counts what it is not answered."""

from __future__ import annotations

SERVER = """
import http.server, os, socket
class Answer(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200); self.end_headers(); self.wfile.write(socket.gethostname().encode() + b"\\n")
    def log_message(self, *_): pass
http.server.ThreadingHTTPServer(("127.0.0.1", 8080), Answer).serve_forever()
"""
CLIENT = """
import os, sys, time, urllib.request
url, least, asked, lost, longest_s = sys.argv[1], int(sys.argv[2]), 0, 0, 0
while asked < least or not os.path.exists("enough"):
    began_s, asked = time.monotonic(), asked + 1
    try:
        lost += not urllib.request.urlopen(url, timeout=60).read()
    except OSError:
        lost += 1
    longest_s = max(longest_s, time.monotonic() - began_s)
    asked == 1 and open("asking", "w")
print(lost, asked, round(longest_s, 1))
"""
WEB = "--port 8080 -- python3 server.py"


def furnish(grid) -> None:
    """Put both into the user's home."""
    grid.out("cat >server.py", stdin=SERVER.encode())
    grid.out("cat >client.py; rm -f enough asking", stdin=CLIENT.encode())
