"""A program in place of a chat service and a heartbeat service. It prints the path and the body of each request."""

import sys
from http.server import BaseHTTPRequestHandler, HTTPServer


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        print(self.path, self.rfile.read(int(self.headers["Content-Length"] or 0)).decode(), flush=True)
        self.send_response_only(200)
        self.end_headers()

    def do_GET(self) -> None:
        self.do_POST()


if __name__ == "__main__":
    HTTPServer((sys.argv[1], 80), Handler).serve_forever()
