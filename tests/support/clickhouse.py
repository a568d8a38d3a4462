"""ClickHouse's own engine (chdb) behind the part of its HTTP interface that a client needs: a query in the address, data behind it in the
body. Usage: clickhouse.py PORT DIRECTORY"""

import re
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlsplit

from chdb import session

engine = session.Session(sys.argv[2])
# The engine runs one query at a time.
turn = threading.Lock()
# A query with the parameter `before` waits here for the next query that contains this text.
deferred = {}


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        parameters = parse_qs(urlsplit(self.path).query)
        query = parameters.get("query", [""])[0]
        database = parameters.get("database", ["default"])[0]
        status, answer = 200, b""
        with turn:
            try:
                engine.query(f"use {database}")
                for text in [text for text in deferred if text in query]:
                    engine.query(deferred.pop(text))
                if "before" in parameters:
                    deferred[parameters["before"][0]] = query
                else:
                    answer = engine.query(query + "\n" + body.decode() if body else query, "TabSeparated").bytes()
            except Exception as error:
                answer = str(error).encode()
                status = 404 if b"UNKNOWN" in answer else 400
        self.send_response(status)
        code = re.search(rb"Code: (\d+)", answer) if status != 200 else None
        if code:
            self.send_header("x-clickhouse-exception-code", code[1].decode())
        self.send_header("content-length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)

    def log_message(self, *_):
        pass


ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
