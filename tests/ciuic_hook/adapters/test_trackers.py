"""The real W&B and SwanLab clients, offline or against a server on loopback, keep one run across restarts."""

import json
import os
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from ciuic.formats.journal import events as ev

slow = pytest.mark.slow
QUIET = {
    "WANDB_MODE": "offline",
    "WANDB_ERROR_REPORTING": "false",
    "WANDB_BASE_URL": "http://127.0.0.1:1",
    **{f"WANDB_X_DISABLE_{name}": "true" for name in ("STATS", "META", "MACHINE_INFO", "UPDATE_CHECK")},
    "SWANLAB_MODE": "offline",
    "SWANLAB_API_HOST": "http://127.0.0.1:1",
    "HF_HUB_OFFLINE": "1",
    **{f"SWANLAB_PROBE_{name}": "false" for name in ("HARDWARE", "MONITOR", "REQUIREMENTS", "GIT")},
}
HEAD = """
import os, time, {tracker} as tracker
def opened(**arguments):
    run = tracker.init(project="p", **arguments)
    print(run.id, file=open("ids", "a"))
    run.finish()
"""
BOTH = pytest.mark.parametrize("tracker", ["wandb", "swanlab"])


@pytest.fixture
def python():
    programs_python = os.environ.get("CIUIC_PROGRAMS_PYTHON") or pytest.skip(
        "CIUIC_PROGRAMS_PYTHON is not set"
    )
    code = "import importlib.util as u; exit(not (u.find_spec('wandb') and u.find_spec('swanlab')))"
    if subprocess.run([programs_python, "-P", "-c", code], check=False).returncode:
        pytest.skip("CIUIC_PROGRAMS_PYTHON lacks wandb or swanlab")
    return programs_python


@pytest.fixture
def start(job, python):
    """Runs a program as a generation of an attempt; returns the ids of the runs that it opened."""

    def run(tracker, body, at, **variables):
        (job.folder / "ids").write_text("")
        place = {
            "CIUIC_RUN_DIR": str(job.folder),
            "CIUIC_ATTEMPT": str(at[0]),
            "CIUIC_GENERATION": str(at[1]),
        }
        program = job.write("main.py", HEAD.format(tracker=tracker) + body)
        done = job.run(python, program, **QUIET | place | {"HOME": str(job.folder)} | variables)
        assert done.returncode == 0, done.stderr
        assert " is off" not in done.stderr
        return (job.folder / "ids").read_text().split()

    return run


RESTARTED = """
import torch, os, signal, time, swanlab, wandb
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters())
runs = [tracker.init(project="p", name=f"at {time.time()}") for tracker in (wandb, swanlab)]
print(*(run.id for run in runs), file=open("ids", "a"), flush=True)
for step in range(20):
    model(torch.ones(1)).backward()
    optimizer.step()
    time.sleep(0.05)
if os.environ["CIUIC_GENERATION"] == "1":
    os.kill(os.getpid(), signal.SIGKILL)
"""


def test_a_warm_restart_continues_both_runs(harness, tmp_path, python):
    (tmp_path / "train.py").write_text(RESTARTED)
    (tmp_path / "recipe.toml").write_text(
        f'job = {{command = ["{python}", "train.py"], workdir = "."}}\ncheckpoint.resume = "self"\n'
        f'supervisor.tick_s = 0.1\nalerts.wecom.base_url = "{harness.bot.url}"\n'
    )
    quiet = [
        f"job.environment.{name}={json.dumps(value)}"
        for name, value in (QUIET | {"HOME": str(tmp_path)}).items()
    ]
    run = harness.create(tmp_path / "recipe.toml", *quiet)
    harness.supervise()
    run.wait_for_end()
    first, second = (tmp_path / "ids").read_text().splitlines()
    assert (first, run.history().state) == (second, "completed")
    assert run.history().generation(1, 2).warm, run.events(ev.GenerationWent)
    assert len(list(tmp_path.glob(f"wandb/offline-run-*-{first.split()[0]}*"))) == 2


@slow
@BOTH
def test_runs_in_turn_stay_apart_and_a_new_job_continues_each(start, tracker):
    first = start(tracker, "opened(name='a'); opened(name='b'); opened(); opened()", (1, 1))
    second = start(tracker, "opened(name='b'); opened(); opened(); opened(name='c')", (2, 1))
    assert second[:3] == first[1:]
    assert len({*first, *second}) == 5


@slow
@BOTH
def test_ranks_and_processes_in_turn_have_runs_of_their_own(start, tracker):
    first, second = ([start(tracker, "opened()", at, RANK=rank) for rank in "010"] for at in ((1, 1), (1, 2)))
    assert first == second
    assert len({run_id for (run_id,) in first}) == 3


@slow
@pytest.mark.parametrize(
    ("tracker", "arguments", "variables", "expected"),
    [
        ("wandb", "id='mine'", {}, "mine"),
        ("wandb", "settings=tracker.Settings(run_id='mine')", {}, "mine"),
        ("wandb", "", {"WANDB_RUN_ID": "mine"}, "mine"),
        ("wandb", "resume='never'", {}, ""),
        ("wandb", "resume=False", {}, ""),
        ("wandb", "", {"WANDB_RESUME": "never"}, ""),
        ("wandb", "", {"WANDB_SWEEP_ID": "sweep"}, ""),
        ("wandb", "mode='disabled'", {}, ""),
        ("swanlab", "id='mine', resume='allow'", {}, "mine"),
        ("swanlab", "settings=tracker.Settings(run={'id': 'mine'})", {}, "mine"),
        ("swanlab", "", {"SWANLAB_RUN_ID": "mine"}, "mine"),
        ("swanlab", "resume='never'", {}, ""),
    ],
)
def test_the_users_choice_wins(start, job, tracker, arguments, variables, expected):
    (run_id,) = start(tracker, f"opened({arguments})", (1, 1), **variables)
    assert run_id == (expected or run_id)
    assert not (job.folder / "trackers").exists()


TRAINER = """
import torch, transformers
arguments = transformers.TrainingArguments("out", report_to=[], use_cpu=True)
trainer = transformers.Trainer(torch.nn.Linear(1, 1), arguments)
if tracker.__name__ == "wandb":
    trainer.add_callback(transformers.integrations.WandbCallback)
else:  # the callback of transformers 5.24 does not work with SwanLab 0.10
    from swanlab.integration.transformers import SwanLabCallback
    trainer.add_callback(SwanLabCallback(project="p"))
trainer.callback_handler.on_train_begin(arguments, trainer.state, trainer.control)
print((tracker.run if tracker.__name__ == "wandb" else tracker.get_run()).id, file=open("ids", "a"))
"""
LIGHTNING = """
from lightning.pytorch.loggers import WandbLogger
print(WandbLogger(project="p").experiment.id, file=open("ids", "a"))
"""


@slow
@pytest.mark.parametrize(
    ("tracker", "body"),
    [("wandb", TRAINER), ("swanlab", TRAINER), ("wandb", LIGHTNING)],
    ids=["Trainer with wandb", "Trainer with swanlab", "Lightning"],
)
def test_the_integrations_of_frameworks_continue_their_run(start, tracker, body):
    assert start(tracker, body, (1, 1)) == start(tracker, body, (1, 2)) != []


class Service(BaseHTTPRequestHandler):
    """The part of W&B's GraphQL API that opens and resumes runs."""

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        query, given, runs = request.get("query", ""), request.get("variables") or {}, self.server.runs
        project = {"id": "1", "name": "p", "entity": {"id": "1", "name": "me"}}
        data = {"viewer": {"id": "1", "entity": "me", "username": "me", "flags": "{}"}}
        status = 200
        if "RunResumeStatus" in query:
            tails = {
                "historyTail": "[]",
                "eventsTail": "[]",
                "summaryMetrics": "{}",
                "wandbConfig": '{"t": 1}',
            }
            counts = dict.fromkeys(("historyLineCount", "eventsLineCount", "logLineCount"), 0)
            known = {"id": given["name"], "config": runs.get(given["name"]), **tails, **counts}
            data = {"model": project | {"bucket": known if given["name"] in runs else None}}
        elif "createRunFiles" in query:
            data = {"createRunFiles": {"runID": "1", "uploadHeaders": [], "files": []}}
        elif "upsertBucket" in query:
            name = given.get("name") or given["id"]
            runs[name] = given.get("config") or runs.get(name, "{}")
            data = {"upsertBucket": {"bucket": {"id": name, "name": name, "project": project}}}
            status = 400 if name in self.server.deleted else 200
        body = json.dumps({"data": data}).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


RESUMING = """
run = tracker.init(project="p")
run.config.update({"checkpoint": os.environ["CIUIC_GENERATION"]})
run.config.started = time.time()
print(run.id, run.resumed, file=open("ids", "a"))
run.finish()
"""


@slow
def test_online_a_resumed_run_takes_a_changed_config_and_a_deleted_one_is_replaced(start):
    with ThreadingHTTPServer(("127.0.0.1", 0), Service) as server:
        server.runs, server.deleted = {}, []
        threading.Thread(target=server.serve_forever, daemon=True).start()
        online = {"WANDB_MODE": "online", "WANDB_API_KEY": "0" * 40}
        online["WANDB_BASE_URL"] = f"http://127.0.0.1:{server.server_port}"
        try:
            run_id, resumed = start("wandb", RESUMING, (1, 1), **online)
            assert resumed == "False"
            assert start("wandb", RESUMING, (1, 2), **online) == [run_id, "True"]
            server.deleted.append(run_id)
            assert start("wandb", RESUMING, (1, 3), **online)[0] != run_id
        finally:
            server.shutdown()
