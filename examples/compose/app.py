"""A service that greets its callers, and calls the other service every two seconds: app.py NAME.

It speaks plain HTTP on loopback. The proxy of "countersign-agent exec" adds mutual TLS in both directions.
"""

import os
import sys
import threading
import time
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

NAME = sys.argv[1]


class Greeter(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f"hello from {os.environ['COUNTERSIGN_SPIFFE_ID']}".encode())

    def log_message(self, *args):
        pass


server = ThreadingHTTPServer(("127.0.0.1", 8080), Greeter)
threading.Thread(target=server.serve_forever, daemon=True).start()

while True:
    other = HTTPConnection("127.0.0.1", 9000, timeout=5)
    try:
        other.request("GET", "/")
        print(f"{NAME} got: {other.getresponse().read().decode()}", flush=True)
    except (OSError, HTTPException) as error:
        print(f"{NAME} got no answer: {error}", flush=True)
    other.close()
    time.sleep(2)
