"""A command that is started again, with `--id` and without, in containers and on this machine."""

import json
import shlex
import shutil
import signal
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from ciuic.formats.journal import events as ev
from ciuic.formats.protocol.control import read_control
from ciuic.formats.run_id import supervisor_root
from ciuic.supervisor.adapters.leadership import current_holder
from ciuic.supervisor.adapters.runs import runs_under
from ciuic.system.process_tree import arguments_of, current, send
from ciuic_hook.shared.run_name import unique_name
from tests.harness.harness import TORCHRUN
from tests.harness.run import Run
from tests.terminal import CIUIC, Terminal
from tests.waiting import freeze, wait_for

slow = pytest.mark.slow
# Appends each step to `steps`, and saves every fifth and on the signal that its first argument names.
COUNTER = """
import os, pathlib, signal, socket, sys, time
import gate
asked, saved = [], pathlib.Path("saved")
signal.signal(getattr(signal, sys.argv[1]), lambda *_: (asked.append(1), pathlib.Path("asked").touch()))
signal.signal(signal.SIGCONT, lambda *_: pathlib.Path("was-stopped").touch())
for step in range(int(saved.read_text() or 0) if saved.exists() else 0, 20):
    gate.reach(step)
    if asked or step % 5 == 0:
        saved.write_text(str(step))
    if asked:
        sys.exit(int(sys.argv[2]))
    with open("steps", "a") as file:
        print(step, socket.gethostname(), os.environ.get("DEVICE", "-"), file=file)
"""
PROGRAM = (sys.executable, "counter.py", "SIGUSR1", "75")


@pytest.fixture(autouse=True)
def counter(harness):
    (harness.project / "counter.py").write_text(COUNTER)


def command(harness, *program, options=("--follow", "--id", "job"), settings=("checkpoint.resume=self",)):
    return [CIUIC, "run", *options, *harness._options(settings), "--", *(program or PROGRAM)]


def the_run(harness):
    (directory,) = runs_under(harness.root)
    return Run(harness, directory)


def steps(harness):
    return [int(line.split()[0]) for line in (harness.project / "steps").read_text().splitlines()]


def held_at(harness, step, words, ranks=1, **machine):
    gate = harness.gate(step)
    box = harness.container(*words, **machine)
    box.wait(lambda: gate.arrivals() == ranks, str(gate))
    return box, gate


def ask_to_stop(harness, box):
    (asked := harness.project / "asked").unlink(missing_ok=True)
    box.signal(signal.SIGTERM)
    box.wait(asked.exists, "the program's signal")


def test_the_same_command_continues_after_sigterm_and_a_kill_and_then_trains_nothing(harness):
    words = command(harness)
    box, gate = held_at(harness, 7, words, host="first")
    ask_to_stop(harness, box)
    gate.open()
    assert box.exit_code() == 143
    assert not (harness.project / "was-stopped").exists(), "that would use up the grace period"
    assert sum("paused by SIGTERM" in text for text in harness.bot.texts()) == 1

    box, gate = held_at(harness, 12, words, host="second")
    box.kill()
    gate.open()
    harness.variables["DEVICE"] = "another"
    assert harness.container(*words, host="third", boot="rebooted").exit_code() == 0
    assert (harness.project / "steps").read_text().endswith("19 third another\n")

    assert harness.ciuic(*words[1:]).returncode == 0
    assert steps(harness) == [*range(12), *range(10, 20)]
    run = the_run(harness)
    assert (run.id, len(run.history().attempts)) == ("job", 3)
    assert [item.cause for item in run.events(ev.Judged)] == ["node-failure"]
    assert sum("its command was started again" in text for text in harness.bot.texts()) == 1
    refused = harness.ciuic(*words[1:], "--lr=2", check=False)
    assert refused.returncode == 78
    assert "SIGUSR1 75`, this command" in refused.stderr
    assert "--lr=2" in refused.stderr


@slow
@pytest.mark.parametrize("nolock", [False, True])
@pytest.mark.parametrize("ending", ["sigterm", "kill", "kill-while-saving"])
def test_a_replacement_with_the_same_host_name_waits_for_its_predecessor(harness, ending, nolock):
    if nolock and not shutil.which("bindfs"):
        pytest.skip("needs bindfs")
    old, gate = held_at(harness, 7, command(harness), nolock=nolock)
    new = harness.container(*command(harness), boot="other", nolock=nolock)
    new.expect("the run is active on box")
    if ending != "kill":
        ask_to_stop(harness, old)
    assert gate.arrivals() == 1
    if ending != "sigterm":
        old.kill()
    gate.open()
    assert new.exit_code() == 0
    assert ending != "sigterm" or old.exit_code() == 143
    assert steps(harness) == [*range(7), *range(7 if ending == "sigterm" else 5, 20)]


@slow
def test_containers_that_start_together_train_once_and_sigterm_to_a_bystander_stops_nothing(harness):
    gate = harness.gate(7)
    boxes = {host: harness.container(*command(harness), host=host) for host in "abc"}
    boxes["a"].wait(gate.arrivals, str(gate))
    owner = boxes.pop((harness.project / "steps").read_text().split()[1])
    leaving, staying = boxes.values()
    leaving.expect("the run is active on")
    leaving.signal(signal.SIGTERM)
    assert leaving.exit_code() == 143
    gate.open()
    assert (owner.exit_code(), staying.exit_code()) == (0, 0)
    assert steps(harness) == list(range(20))
    assert not the_run(harness).events(ev.RequestTaken)


@pytest.mark.parametrize("stop", ["pause", pytest.param("cancel", marks=slow)])
def test_only_resume_undoes_a_persons_stop_and_it_trains_nothing_on_another_machine(harness, stop):
    box, gate = held_at(harness, 7, command(harness))
    box.kill()
    gate.open()
    harness.ciuic(stop, "job")
    again = harness.container(*command(harness))
    assert again.exit_code() == 77
    assert "only `ciuic resume` does" in again.output()
    assert "command again" in harness.ciuic("resume", "job", "--set=supervisor.max_failures=3").stderr
    assert all("command again" in harness.ciuic(name, "job").stdout for name in ("status", "explain"))
    assert len(the_run(harness).history().attempts) == 1
    assert harness.container(*command(harness)).exit_code() == 0
    assert steps(harness)[-1] == 19


@slow
def test_a_pause_from_another_machine_completes_although_it_is_the_supervisor_of_a_crashed_job(harness):
    box, gate = held_at(harness, 7, command(harness))
    follower, *others = box.processes()
    (supervisor,) = [
        item for item in others if "ciuic.supervisor.service.foreground" in arguments_of(item.pid)
    ]
    freeze(follower.pid)  # or it would start the next supervisor
    send(supervisor, signal.SIGKILL)
    box.kill_rank(gate, 0)
    paused = harness.ciuic("pause", "job", "--wait=90")
    assert "executing the request directly" in paused.stderr
    assert "the run is paused" in paused.stdout
    send(follower, signal.SIGCONT)
    assert box.exit_code() == 77


@slow
def test_a_failed_run_stays_failed_whatever_the_programs_code(harness):
    words = command(harness, "sh", "-c", "echo >> starts; test -e fixed || exit 143", settings=())[1:]
    assert [harness.ciuic(*words, check=False).returncode for _ in range(2)] == [77, 77]
    assert (harness.project / "starts").read_text() == "\n"
    (harness.project / "fixed").touch()
    harness.ciuic("resume", "job", "--set=checkpoint.resume=self")
    harness.adopt(harness.root.run("job")).wait_for_end()


@pytest.mark.parametrize(
    ("code", "setting"),
    [
        (0, "job.launch=once"),
        *(
            pytest.param(*case, marks=slow)
            for case in [
                (143, "job.launch=once"),
                (0, "job.launch=rank"),
                (1, "job.launch=rank"),
                (0, 'metadata.labels={"ciuic.io/watchdog"="false"}'),
            ]
        ),
    ],
)
def test_under_tini_a_program_that_saves_on_sigterm_still_gets_it(harness, code, setting):
    if not shutil.which("tini"):
        pytest.skip("needs tini")
    program = (*PROGRAM[:2], "SIGTERM", str(code))
    words = ["tini", "-g", "--", *command(harness, *program, settings=["checkpoint.resume=self", setting])]
    box, gate = held_at(harness, 7, words)
    ask_to_stop(harness, box)
    gate.open()
    assert box.exit_code() == 143
    assert harness.container(*words).exit_code() == 0
    assert steps(harness) == list(range(20))


@slow
def test_a_shell_script_that_traps_sigterm_gets_it(harness):
    script = 'trap "touch asked; exit 0" TERM; touch started; while :; do sleep 0.1; done'
    box = harness.container(*command(harness, "sh", "-c", script))
    box.wait((harness.project / "started").exists, "its start")
    ask_to_stop(harness, box)
    assert box.exit_code() == 143


@slow
@pytest.mark.parametrize(
    "script", ["exec {}", "{} & trap 'kill $!; wait $!; exit $?' TERM; wait", "{}; true"]
)
def test_a_shell_passes_sigterm_on_or_is_warned_of(harness, script):
    box, gate = held_at(harness, 7, ["bash", "-c", script.format(shlex.join(command(harness)))])
    if script.endswith("true"):
        box.expect("write `exec ciuic")
        return
    ask_to_stop(harness, box)
    gate.open()
    assert box.exit_code() == 143
    assert "exec ciuic" not in box.output()


@slow
@pytest.mark.train
def test_two_ranks_end_with_the_losses_of_an_undisturbed_run(harness):
    harness.add("snapshot_loop.py")
    program = (sys.executable, *TORCHRUN, "train.py")
    words = command(harness, *program, settings=())
    box, gate = held_at(harness, 3, words, ranks=2, host="first")
    box.signal(signal.SIGTERM)
    run = the_run(harness)
    box.wait(lambda: read_control(run.directory).phase == "save", "the request to save")
    before = run.heartbeats()[0].sequence
    box.wait(lambda: run.heartbeats()[0].sequence > before + 8, "the agent's next polls")
    gate.open()
    assert box.exit_code() == 143
    box, gate = held_at(harness, 22, words, ranks=2, host="second")
    box.kill()
    gate.open()
    assert harness.container(*words, host="third").exit_code() == 0
    control = (harness.control(*program) / "events").read_text().splitlines()
    assert (harness.project / "events").read_text().splitlines() == [*control[:22], *control[20:]]


@slow
def test_a_kill_before_the_program_has_shown_how_it_resumes_ends_nothing(harness):
    words = command(harness, settings=())
    box, gate = held_at(harness, 0, words)
    box.wait(lambda: the_run(harness).events(ev.GenerationWent), "the record of its start")
    box.kill()
    gate.open()
    assert harness.container(*words).exit_code() == 0


@slow
def test_two_ids_share_a_root_with_a_supervisor_elsewhere(harness):
    harness.supervise()
    wait_for(lambda: current_holder(harness.root), what="the root's supervisor")
    script = 'hostname >> "$0"; test "$(wc -l < "$0")" = 2 || exit 75'
    boxes = [
        harness.container(
            *command(harness, "sh", "-c", script, name, options=("--follow", f"--id={name}")), host=name
        )
        for name in "ab"
    ]
    assert [box.exit_code() for box in boxes] == [0, 0]
    assert [(harness.project / name).read_text() for name in "ab"] == ["a\na\n", "b\nb\n"]


@slow
@pytest.mark.parametrize("service", [False, True])
def test_without_follow_simultaneous_commands_start_one_supervised_run(harness, service):
    if service:
        harness.supervise()
        wait_for(lambda: current_holder(harness.root), what="the root's supervisor")
    gate, words = harness.gate(7), command(harness, options=["--id=My_Job.1"])[1:]
    with ThreadPoolExecutor() as pool:
        done = list(pool.map(lambda _: harness.ciuic(*words, python=sys.executable), range(3)))
    assert {item.stdout.split()[-1] for item in done} == {"my-job-1"}
    run = harness.adopt(the_run(harness).directory)
    assert (supervisor_root(run.directory) == harness.root) == service
    gate.wait()
    run.wait(lambda: run.events(ev.SupervisorStarted), "a supervisor")
    assert "No supervisor" not in harness.ciuic("status").stderr
    gate.kill()
    run.wait_for_end()
    assert steps(harness) == [*range(7), *range(5, 20)]
    assert json.loads(harness.ciuic("status", "My_Job.1", "--json").stdout)["state"] == "completed"


@slow
@pytest.mark.train
def test_an_id_that_is_used_again_gets_the_removed_runs_replicas_only_on_request(harness):
    harness.add("snapshot_loop.py")
    (backup := harness.folder / "backup").mkdir()
    settings = [f"backup.directory={backup}"]
    harness.ciuic(*command(harness, sys.executable, "train.py", settings=settings)[1:])
    first = unique_name(harness.root.run("job").path)
    assert [path.name for path in backup.glob("job*")] == [first]
    shutil.rmtree(harness.root.path)
    shutil.rmtree(harness.project / "out")
    refused = harness.ciuic(*command(harness, sys.executable, "train.py", settings=settings)[1:], check=False)
    assert refused.returncode == 77
    assert first in refused.stderr
    harness.ciuic("resume", "--follow", "job", f"--set=checkpoint.from_run={first}")
    assert (harness.project / "events").read_text().count("loss 0 ") == 1


@slow
def test_without_an_id_pid_1_saves_and_resume_follow_continues_from_a_dead_host(harness):
    box, gate = held_at(harness, 7, command(harness, options=["--follow"]), host="first")
    ask_to_stop(harness, box)
    gate.open()
    assert box.exit_code() == 143
    resume = [CIUIC, "resume", "--follow", the_run(harness).id]
    box, gate = held_at(harness, 12, resume, host="second")
    box.kill()
    gate.open()
    assert harness.container(*resume, host="third", boot="other").exit_code() == 0
    assert steps(harness) == [*range(12), *range(10, 20)]


def test_without_an_id_a_restarted_container_trains_once_and_names_the_earlier_run(harness):
    words = command(harness, options=["--follow"])
    box, gate = held_at(harness, 7, words)
    box.kill()
    gate.open()
    first = the_run(harness)
    box, gate = held_at(harness, 12, words, boot="rebooted")
    box.wait(lambda: first.history().state == "paused", "the pause of the first run")
    gate.open()
    assert box.exit_code() == 0
    assert f"{first.id} has the same command and folder and has lost its job" in box.output()
    assert steps(harness) == [*range(7), *range(5, 20)]


@slow
@pytest.mark.parametrize("options", [["--follow"], ["--follow", "--id=job"]])
def test_a_closed_terminal_ends_no_recovery_even_if_another_run_had_the_supervisor(harness, options):
    place, gate = {"env": harness.environment(), "cwd": harness.project}, harness.gate(7)
    other = command(harness, "sh", "-c", "until test -e done; do sleep 0.1; done", options=["--follow"])
    with Terminal(*other, **place) as first:
        wait_for(lambda: current_holder(harness.root), what="the first run's supervisor")
        with Terminal(*command(harness, options=options), **place) as shell:
            gate.wait()
            shell.close()
            assert shell.exit_code() == 129
        (harness.project / "done").touch()
        assert first.exit_code() == 0
    run = harness.adopt(runs_under(harness.root)[0])
    gate.kill()
    run.wait_for_end()
    wait_for(lambda: any("SIGKILL" in text for text in harness.bot.texts()), what="the alert")
    wait_for(lambda: not current_holder(supervisor_root(run.directory)), what="the supervisor's exit")


@slow
def test_supervise_outlives_its_terminal(harness):
    gate = harness.gate(7)
    run = harness.run(*PROGRAM, settings=["checkpoint.resume=self"])
    with Terminal(CIUIC, "supervise", env=harness.environment(), cwd=harness.project) as shell:
        shell.expect(run.id)
        shell.close()
        gate.wait()
        gate.kill()
        run.wait_for_end()


@slow
@pytest.mark.parametrize("launch", ["once", "rank"])
def test_a_shutdown_leaves_the_program_time_to_save_and_its_exit_with_0_completes_nothing(harness, launch):
    words = command(
        harness, *PROGRAM[:2], "SIGTERM", "0", settings=["checkpoint.resume=self", f"job.launch={launch}"]
    )
    box, gate = held_at(harness, 7, words)
    box.signal(signal.SIGTERM, everyone=True)
    box.wait(lambda: read_control(the_run(harness).directory).phase == "save", "the request to save")
    gate.open()
    assert box.exit_code() == 143
    assert harness.container(*words).exit_code() == 0
    assert steps(harness) == list(range(20))


@slow
def test_without_an_id_a_second_container_on_the_root_saves_under_tini(harness):
    other = harness.container(*command(harness, "sleep", "infinity", options=["--follow"]), host="other")
    other.wait(lambda: current_holder(harness.root), "the root's supervisor")
    box, gate = held_at(harness, 7, ["tini", "--", *command(harness, options=["--follow"])])
    ask_to_stop(harness, box)
    gate.open()
    assert box.exit_code() == 143
    assert (harness.project / "saved").read_text() == "7"


@slow
def test_after_its_first_minute_a_program_that_cannot_resume_is_not_started_again(harness):
    words = command(harness, "sh", "-c", "echo >> starts; while sleep 1; do echo busy; done", settings=())
    box = harness.container(*words)
    box.expect("busy\n" * 65)
    box.kill()
    assert harness.container(*words).exit_code() == 77
    assert (harness.project / "starts").read_text() == "\n"


@slow
def test_a_shutdown_spares_a_shells_child_also_without_an_id(harness):
    script = shlex.join([*PROGRAM[:2], "SIGTERM", "0"]) + "; true"
    box, gate = held_at(harness, 7, command(harness, "bash", "-c", script, options=["--follow"]))
    box.signal(signal.SIGTERM, everyone=True)
    box.wait(lambda: read_control(the_run(harness).directory).phase == "save", "the request to save")
    gate.open()
    assert box.exit_code() == 143
    assert (harness.project / "saved").read_text() == "7"


@slow
@pytest.mark.parametrize("launch", ["once", "rank"])
def test_an_exit_with_0_just_before_ciuic_gets_the_signal_completes_nothing(harness, launch):
    settings = ["checkpoint.resume=self", f"job.launch={launch}"]
    words = command(harness, *PROGRAM[:2], "SIGTERM", "0", options=["--id=job"], settings=settings)
    box, gate = held_at(harness, 7, words)
    (program,) = (item for item in box.processes() if arguments_of(item.pid)[1:2] == ["counter.py"])
    send(program, signal.SIGTERM)
    gate.open()
    box.wait(lambda: not current(program), "the program's exit")
    box.signal(signal.SIGTERM, everyone=True)
    assert box.exit_code() == 143


@slow
@pytest.mark.train
def test_a_rank_that_exits_with_143_after_its_save_does_not_cut_off_a_slower_one(harness):
    fast, late = harness.gate(7, rank=0), harness.gate(7, rank=1)
    box = harness.container(*command(harness, sys.executable, *TORCHRUN, "counter.py", "SIGTERM", "143"))
    box.wait(lambda: fast.arrivals() and late.arrivals(), "both ranks")
    ask_to_stop(harness, box)
    fast.open()
    before = the_run(harness).heartbeats()[0].sequence
    box.wait(
        lambda: the_run(harness).heartbeats()[0].sequence > before + 40, "more than a launcher's short hold"
    )
    late.open()
    assert box.exit_code() == 143
    assert "closing signal" not in box.output()
    assert "did not save" not in box.output()
