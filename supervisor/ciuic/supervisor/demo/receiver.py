"""Stands in for WeChat Work in the demo."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


@contextmanager
def receiver(key: str, texts: list[str]) -> Iterator[str]:
    """Yields its URL on the loopback interface, and appends each message that has the key to `texts`."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            if not self.path.endswith(f"key={key}"):
                self.send_error(403)
                return
            value = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            texts.append(value[value["msgtype"]]["content"])
            self.send_response(200)
            self.end_headers()
            self.wfile.write(b'{"errcode": 0}')

        def log_message(self, format: str, *args: object) -> None:  # noqa: A002 - the library's name
            """Nothing: the request line holds the key."""

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
