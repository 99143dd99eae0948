"""A real SMTP server on the loopback interface."""

import email
import email.policy
import socketserver
import threading
from typing import Self


class SmtpServer(socketserver.ThreadingTCPServer):
    """`replies` replaces the answer to a command. While `open` is cleared, a client gets no greeting."""

    daemon_threads = True
    password = "tr0ub4dor-smtp"

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Session)
        self.messages: list[email.message.EmailMessage] = []
        self.replies: dict[str, str] = {}
        self.connected, self.open = threading.Event(), threading.Event()
        self.open.set()

    @property
    def url(self) -> str:
        place = f"127.0.0.1:{self.server_address[1]}"
        return f"mailto://me:{self.password}@{place}?from=ciuic@example.org&to=a@example.org"

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.open.set()
        self.shutdown()
        self.server_close()


class _Session(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        self.server.connected.set()
        self.server.open.wait()
        self._say("220 ready")
        usual = {
            "EHLO": "250-hello\r\n250 AUTH PLAIN",
            "AUTH": "235 ok",
            "DATA": "354 go on",
            "QUIT": "221 bye",
        }
        for line in self.rfile:
            verb = line[:4].decode().upper()
            self._say((usual | self.server.replies).get(verb, "250 ok"))
            if verb == "DATA":
                data = b"".join(iter(self.rfile.readline, b".\r\n"))
                self.server.messages.append(email.message_from_bytes(data, policy=email.policy.default))
                self._say("250 queued")

    def _say(self, line: str) -> None:
        self.wfile.write(f"{line}\r\n".encode())
