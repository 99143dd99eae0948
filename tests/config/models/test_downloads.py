"""Hub names, with the real client against a local server."""

import hashlib
import json
import os
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from huggingface_hub import _snapshot_download, constants, file_download, hf_api

from ciuic.config import hub, read_resolved
from ciuic.slurm.submission.container import inside
from ciuic.slurm.submission.create import create_run
from tests.config.models.recipes import recipe, refusal, write_data, write_model
from tests.messages.coded import Coded, parts, refused

NAME, FIRST, SECOND = "owner/tiny", "a" * 40, "b" * 40
FROM_HUB = {"model": {"init_from": NAME}}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        _, known, rest = self.path.partition("?")[0].partition(f"/{NAME}/")
        if not known or self.server.status:
            self.send_error(self.server.status or 404)
            return
        kind, revision, *file = rest.split("/")
        if kind == "xet-read-token":
            self.server.xet_requests += 1
            self.send_error(404)
            return
        if file == [self.server.refused]:
            self.send_error(403)
            return
        commit = list(self.server.commits)[-1] if revision == "main" else revision
        files = self.server.commits[commit]
        tree = [
            {"type": "file", "path": name, "size": len(body), "oid": digest(body)}
            for name, body in files.items()
        ]
        about = {"id": NAME, "sha": commit, "private": False, "downloads": 0, "likes": 0, "tags": []}
        listing = tree if kind == "tree" else about | {"siblings": [{"rfilename": name} for name in files]}
        body = files[file[0]] if kind == "resolve" else json.dumps(listing).encode()
        self.send_response(200)
        for key, value in {
            "Content-Length": len(body),
            "ETag": digest(body),
            "X-Repo-Commit": commit,
        }.items():
            self.send_header(key, value)
        if file == ["model.safetensors"]:  # a mirror passes these on, but does not serve Xet
            self.send_header("X-Xet-Hash", "c" * 64)
            self.send_header(
                "X-Xet-Refresh-Route", f"{constants.ENDPOINT}/api/models/{NAME}/xet-read-token/{commit}"
            )
        self.end_headers()
        self.wfile.write(body if self.command == "GET" else b"")

    def do_HEAD(self):
        self.do_GET()

    def log_message(self, *_):
        pass


def digest(body):
    return hashlib.sha1(body).hexdigest()


@pytest.fixture
def server(tmp_path, monkeypatch):
    write_data(tmp_path / "data")
    files = {path.name: path.read_bytes() for path in write_model(tmp_path / "model").iterdir()}
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.commits = {FIRST: files | {"pytorch_model.bin": b"older", "modeling.py": b"code"}}
        server.status = server.xet_requests = 0
        server.refused = None
        address = f"http://127.0.0.1:{server.server_port}"
        settings = {
            "HUGGINGFACE_CO_URL_TEMPLATE": constants.HUGGINGFACE_CO_URL_TEMPLATE.replace(
                constants.ENDPOINT, address
            ),
            "ENDPOINT": address,
            "HF_HUB_CACHE": str(tmp_path / "cache"),
            "HF_HUB_OFFLINE": False,
            "HF_HUB_ETAG_TIMEOUT": constants.DEFAULT_ETAG_TIMEOUT,
            "HF_HUB_DISABLE_IMPLICIT_TOKEN": True,
            "HF_HUB_DISABLE_TELEMETRY": True,
            "HF_HUB_DISABLE_XET": False,
        }
        monkeypatch.delenv("HF_HUB_DISABLE_XET", raising=False)
        monkeypatch.setenv("HF_XET_CACHE", str(tmp_path / "xet"))
        for module in (
            constants,
            file_download,
            hf_api,
            _snapshot_download,
        ):  # older clients copy the constants
            for name in settings.keys() & vars(module):
                monkeypatch.setattr(module, name, settings[name])
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


def names(folder):
    return {path.name for path in Path(folder).iterdir()} - {
        "config.json",
        "tokenizer.json",
        "tokenizer_config.json",
    }


def test_check_fetches_no_weights_and_submit_those_of_the_checked_commit(server, tmp_path):
    config = recipe(tmp_path, **FROM_HUB)
    assert (config.model.family, names(config.model.init_from)) == ("llama", set())
    server.commits[SECOND] = server.commits[FIRST] | {"model.safetensors": b"newer"}
    run = create_run(config, tmp_path / "runs")
    assert hub.resolve(NAME, weights=True).name == SECOND
    folder = Path(read_resolved(run.config).model.init_from)
    assert folder == hub.resolve(f"{NAME}@{FIRST}", weights=False)
    assert names(folder) == {"model.safetensors"}
    weights = (folder / "model.safetensors").resolve()
    assert weights.read_bytes() == b"weights"
    assert any(weights.is_relative_to(mount) for mount in inside(config, tmp_path / "runs"))


def test_pytorch_shards_are_fetched_if_there_are_no_safetensors(server):
    files = server.commits[FIRST]
    del files["model.safetensors"], files["pytorch_model.bin"]
    shards = {
        "pytorch_model.bin.index.json": b'{"weight_map": {"a": "1.bin", "b": "2.bin"}}',
        "1.bin": b"1",
        "2.bin": b"2",
    }
    files |= shards | {"training_args.bin": b"3"}
    assert names(hub.resolve(NAME, weights=True)) == set(shards)


def test_the_cache_serves_when_the_hub_is_down(server, tmp_path):
    server.status = 503
    assert "HF_ENDPOINT" in refusal(tmp_path, **FROM_HUB)
    server.status = 0
    folder = hub.resolve(NAME, weights=True)
    server.status = 503
    assert hub.resolve(NAME, weights=True) == folder


def test_part_of_a_tokenizer_is_never_used(server):
    server.refused = "tokenizer_config.json"
    for status in (0, 503):
        server.status = status
        with pytest.raises(hub.HubError, match="cannot be fetched"):
            hub.resolve(NAME, weights=False)
    server.refused, server.status = None, 0
    assert (hub.resolve(NAME, weights=False) / "tokenizer_config.json").exists()


def test_a_failed_download_creates_no_run(server, tmp_path, monkeypatch):
    config = recipe(tmp_path, **FROM_HUB)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    with refused(Coded("models.download_failed"), Coded("models.hub_offline")):
        create_run(config, tmp_path / "runs")
    assert not (tmp_path / "runs").exists()


def test_a_folder_takes_precedence_and_an_unknown_name_is_explained(server, tmp_path):
    folder = write_model(tmp_path / NAME)
    assert recipe(tmp_path, **FROM_HUB).model.init_from == str(folder)
    assert Coded("models.hub_denied") in parts(refusal(tmp_path, model={"init_from": "owner/typo"}))
    with pytest.raises(hub.HubError, match="neither a folder nor a hub name"):
        hub.resolve("./owner/typo", weights=False)


@pytest.mark.parametrize("disable", [None, "0"])
def test_xet_is_not_used_behind_a_mirror_unless_asked_for_and_falls_back_to_http(
    server, monkeypatch, disable
):
    pytest.importorskip("hf_xet")
    if disable:
        monkeypatch.setenv("HF_HUB_DISABLE_XET", disable)
    assert (hub.resolve(NAME, weights=True) / "model.safetensors").read_bytes() == b"weights"
    assert bool(server.xet_requests) == bool(disable)
    assert (os.environ.get("HF_HUB_DISABLE_XET"), getattr(constants, "HF_HUB_DISABLE_XET", False)) == (
        disable,
        False,
    )
