"""ModelScope names, against a local server with the two routes that its client (modelscope-hub 0.5.1) downloads from."""

import hashlib
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl

import pytest
from huggingface_hub import constants

from ciuic.config import hub, read_resolved
from ciuic.slurm.submission.container import inside
from ciuic.slurm.submission.create import create_run
from tests.config.models.recipes import recipe, refusal, write_data, write_model
from tests.messages.coded import Coded, parts, refused

NAME, WEIGHTS = "modelscope:owner/tiny", "model.safetensors"
NAMED = {"model": {"init_from": NAME}}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        path, _, query = self.path.partition("?")
        server, query = self.server, dict(parse_qsl(query))
        route, files = (
            path.removeprefix("/api/v1/models/owner/tiny/"),
            server.revisions.get(query.get("Revision")),
        )
        credentials = (self.headers["Authorization"], self.headers["Cookie"])
        if server.token and credentials != (f"Bearer {server.token}", f"m_session_id={server.token}"):
            self.send_error(403)
        elif server.page:
            self.answer(200, server.page)
        elif files and route == "repo/files":
            listed = [
                {"Path": name, "Type": "blob", "Size": len(body), "Sha256": hashlib.sha256(body).hexdigest()}
                for name, body in files.items()
            ]
            self.answer(200, json.dumps({"Code": 200, "Data": {"Files": listed}}).encode())
        elif files and route == "repo":
            start = int(self.headers.get("Range", "bytes=0-")[6:].partition("-")[0]) if server.ranges else 0
            server.sent.append((query["FilePath"], start))
            cut, server.cut = server.cut, None
            self.answer(206 if start else 200, files[query["FilePath"]][start:], cut)
        else:
            self.send_error(404)

    def answer(self, status, body, cut=None):
        self.send_response(status)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body[:cut])

    def log_message(self, *_):
        pass


@pytest.fixture(autouse=True)
def server(tmp_path, monkeypatch):
    write_data(tmp_path / "data")
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.files = {path.name: path.read_bytes() for path in write_model(tmp_path / "model").iterdir()}
        server.revisions = {"master": server.files, "v1": dict(server.files)}
        server.token, server.page, server.sent, server.cut, server.ranges = "", b"", [], None, True
        monkeypatch.setenv("MODELSCOPE_ENDPOINT", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.delenv("MODELSCOPE_API_TOKEN", raising=False)
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


def weights(name=NAME):
    return (hub.resolve(name, weights=True) / WEIGHTS).read_bytes()


def test_check_fetches_no_weights_and_a_run_keeps_those_it_was_submitted_with(server, tmp_path):
    config = recipe(tmp_path, **NAMED)
    assert config.model.family == "llama"
    assert (WEIGHTS, 0) not in server.sent
    run = create_run(config, tmp_path / "runs")
    server.files[WEIGHTS], server.sent = b"newer", []
    assert (weights(), weights("modelscope://owner/tiny@v1")) == (b"newer", b"weights")
    assert server.sent == [(WEIGHTS, 0)], "unchanged files are shared"
    stored = Path(read_resolved(run.config).model.init_from, WEIGHTS).resolve()
    assert stored.read_bytes() == b"weights"
    assert any(stored.is_relative_to(mount) for mount in inside(config, tmp_path / "runs"))


@pytest.mark.parametrize("ranges", [True, False])
def test_a_broken_download_resumes_while_another_waits(server, ranges):
    server.files[WEIGHTS] = content = bytes(range(251)) * 9000
    folder = hub.resolve(NAME, weights=False)
    server.cut, server.ranges, server.sent = 1 << 20, ranges, []
    with ThreadPoolExecutor() as pool:
        list(pool.map(hub.fetch_weights, [folder] * 2))
    assert weights() == content
    assert server.sent == [(WEIGHTS, 0), (WEIGHTS, ranges << 20)]


def test_other_content_than_listed_creates_no_run(server, tmp_path):
    config = recipe(tmp_path, **NAMED)
    server.files[WEIGHTS] = b"damaged"
    with refused(Coded("models.download_corrupt")):
        create_run(config, tmp_path / "runs")
    assert not (tmp_path / "runs").exists()
    server.files[WEIGHTS] = b"weights"
    assert weights() == b"weights"


def test_the_cache_serves_without_the_server_and_offline(server, tmp_path, monkeypatch):
    weights()
    server.files[WEIGHTS], server.page = b"newer", b"<html>Log in"
    other = {"hf_config": f"{NAME}@v1"}
    assert weights() == b"weights"
    assert Coded("models.modelscope_unreachable") in parts(refusal(tmp_path, model=other))
    server.page = b""
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert weights() == b"weights"
    assert Coded("models.hub_offline") in parts(refusal(tmp_path, model=other))


def test_wrong_names_and_private_models(server, tmp_path, monkeypatch):
    assert Coded("models.invalid_name") in parts(refusal(tmp_path, model={"init_from": "modelscope:tiny"}))
    assert Coded("models.modelscope_denied") in parts(refusal(tmp_path, model={"init_from": f"{NAME}@v2"}))
    server.token = "for-this-test"
    assert Coded("models.modelscope_denied") in parts(refusal(tmp_path, **NAMED))
    monkeypatch.setenv("MODELSCOPE_API_TOKEN", server.token)
    assert weights() == b"weights"


def test_no_file_is_written_outside_the_snapshot(server, tmp_path):
    server.files["../outside"] = server.files.pop(WEIGHTS)
    server.files[f"{WEIGHTS}.index.json"] = b'{"weight_map": {"a": "../outside"}}'
    with pytest.raises(hub.HubError):
        weights()
    assert not list(tmp_path.rglob("outside"))


@pytest.mark.train
def test_prepare_data_takes_the_tokenizer(server, tmp_path):
    from tests.trainer.data.preparation.support import prepared, tokens, write

    source = write(tmp_path / "text.txt", "some text " * 20)
    prepared(tmp_path / "named", source, "--tokenizer", NAME)
    prepared(tmp_path / "local", source, "--tokenizer", tmp_path / "model")
    assert tokens(tmp_path / "named") == tokens(tmp_path / "local") != []
    assert (WEIGHTS, 0) not in server.sent


def test_a_corrupt_new_revision_does_not_fall_back_to_the_cached_one(server, monkeypatch):
    weights()
    server.files["config.json"] += b" "
    answer = Handler.answer
    monkeypatch.setattr(
        Handler, "answer", lambda self, status, body, *_: answer(self, status, body.rstrip(b" "))
    )
    with pytest.raises(hub.HubError, match=r"config\.json"):
        weights()
