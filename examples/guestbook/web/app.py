"""GET /entries lists the messages of a guestbook, and POST /entries adds one."""

import os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs

from pg8000.native import Connection, Error


class Entries(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.respond([])

    def do_POST(self) -> None:
        form = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.respond(parse_qs(form.decode(errors="replace")).get("message", []))

    def respond(self, new: list[str]) -> None:
        try:
            with Connection("postgres", host="db", password=os.environ["DATABASE_PASSWORD"], timeout=10) as db:
                for message in new:
                    db.run("INSERT INTO entries (message) VALUES (:message)", message=message)
                rows = db.run("SELECT message FROM entries ORDER BY id")
        except (Error, OSError) as error:
            self.log_error("%s", error)
            self.send_error(503, "The database is unavailable")
            return
        body = "".join(f"{message}\n" for (message,) in rows).encode()
        self.send_response(200)
        self.send_header("Content-Type", "text/plain; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


ThreadingHTTPServer(("", 8000), Entries).serve_forever()
