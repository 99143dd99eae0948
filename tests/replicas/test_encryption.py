"""Server-side encryption: SSE-C at a real store, and SSE-KMS at a mock whose ETags look like an MD5 and are none."""

import hashlib
import os
import threading
from base64 import b64encode
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from ciuic.config.sections.copies import Mirror
from ciuic.formats.checkpoints.manifest import Shard
from ciuic.replicas.s3 import S3Store
from ciuic.replicas.store import StoreError, Trouble, pieces
from ciuic.system.secrets import is_secret
from tests.storage import CREDENTIALS

SSE, CUSTOMER_KEY = "x-amz-server-side-encryption", "AWS_SSE_CUSTOMER_KEY_BASE64"
FIRST, SECOND = (next(pieces(Shard(path=name, size=4, xxh3="0" * 16))) for name in "ab")


class Handler(BaseHTTPRequestHandler):
    """Verifies Content-MD5 but not the signed SHA-256, so that nothing else detects damage."""

    def do_PUT(self):
        data = self.rfile.read(int(self.headers["Content-Length"]))
        data = data[::-1] if self.server.damages else data
        if any(self.headers[name] != value for name, value in self.server.required.items()):
            self.answer(403, b"<Code>AccessDenied</Code>")
        elif self.headers["Content-MD5"] not in {None, b64encode(hashlib.md5(data).digest()).decode()}:
            self.answer(400, b"<Code>BadDigest</Code>")
        else:
            metadata = [item for item in self.headers.items() if item[0].startswith("x-amz-meta-")]
            self.server.objects[self.path] = (data, metadata)
            self.answer(200, b"")

    def do_GET(self):
        if "?" not in self.path:
            self.server.reads += 1
            self.do_HEAD()
            return
        rows = "".join(
            f"<Contents><Key>{path.removeprefix('/bucket/')}</Key><Size>{len(data)}</Size>"
            f'<ETag>"{self.server.etag}"</ETag><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>'
            for path, (data, _) in self.server.objects.items()
        )
        self.answer(200, f"<ListBucketResult>{rows}</ListBucketResult>".encode())

    def do_HEAD(self):
        self.answer(200, *self.server.objects[self.path])

    def answer(self, status, body, headers=()):
        self.send_response(status)
        for name, value in (*headers, ("ETag", f'"{self.server.etag}"'), ("Content-Length", len(body))):
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else body)

    def log_message(self, *_):
        pass


@pytest.fixture
def kms():
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.objects, server.required, server.damages, server.reads = {}, {}, False, 0
        server.etag = "e" * 32
        server.address = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


def connect(address, key="", **settings):
    return S3Store(
        "bucket", "", "encrypted", Mirror(endpoint=address, **settings), CREDENTIALS | {CUSTOMER_KEY: key}
    )


def trouble(call, *arguments, **options):
    with pytest.raises(StoreError) as caught:
        call(*arguments, **options)
    return caught.value.trouble


@pytest.mark.parametrize("digit", "eE")
def test_damage_is_detected_and_an_upload_resumes_without_md5_etags(kms, digit):
    store, kms.etag = connect(kms.address), digit * 32
    for piece in (FIRST, SECOND):
        kms.damages = True
        assert trouble(store.write, "step", piece, b"data") is Trouble.CORRUPT
        assert not store.held("step").has(piece, b"data")
        kms.damages = False
        store.write("step", piece, b"data")
    held = connect(kms.address).held("step")
    assert held.has(SECOND, b"data")
    assert not held.has(SECOND, b"else")
    assert not held.flaws([FIRST.shard, SECOND.shard])
    assert kms.reads == 2, "only the first piece is read back"


def test_a_bucket_that_requires_the_headers(kms):
    kms.required = {SSE: "aws:kms", f"{SSE}-aws-kms-key-id": "alias/team"}
    assert trouble(connect(kms.address).publish, "step", b"{}") is Trouble.REFUSED
    store = connect(kms.address, encryption="aws:kms", kms_key_id="alias/team")
    store.write("step", FIRST, b"data")
    store.publish("step", b"{}")
    assert store.manifest("step") == b"{}"
    assert Mirror(kms_key_id="alias/team").contradictions()


def test_a_customer_key_is_needed_to_read(endpoint):
    key, other = (b64encode(os.urandom(32)).decode() for _ in range(2))
    store = connect(endpoint, key, encryption="sse-c")
    for piece in (FIRST, SECOND):
        store.write("step", piece, b"data")
        assert store.read("step", piece) == b"data"
        store._opaque_etags = True  # a real server must accept the second kind of upload too
    assert store.held("step").has(SECOND, b"data")
    assert not store.held("step").has(SECOND, b"else")
    assert trouble(connect(endpoint, other, encryption="sse-c").read, "step", FIRST) is Trouble.REFUSED
    assert trouble(connect(endpoint, key).read, "step", FIRST)
    for wrong in ("", key[:20]):
        assert trouble(connect, endpoint, wrong, encryption="sse-c") is Trouble.CREDENTIALS
    assert is_secret(CUSTOMER_KEY, "abc+" * 10 + "abc=")
