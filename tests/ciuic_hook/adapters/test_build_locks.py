"""A rank that is killed while it loads a torch extension must not block later starts."""

import json

PROGRAM = """
    import json, os, signal
    from torch.utils.file_baton import FileBaton

    def free_after(name, *, killed=True, signed=True, **changes):
        ready, told = os.pipe()
        if not (pid := os.fork()):
            assert FileBaton(name).try_acquire()
            holder = json.load(open(name)) if changes else None
            if changes or not signed:
                with open(name, "w") as file:
                    file.write(json.dumps({**holder, **changes}) if signed else "")
            os.write(told, b"x")
            signal.pause()
        os.close(told)
        assert os.read(ready, 1)
        if killed:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
        free = FileBaton(name).try_acquire()
        assert not FileBaton(name).try_acquire()
        if not killed:
            os.kill(pid, signal.SIGKILL)
        return free

    print(json.dumps({
        "killed": free_after("a"),
        "alive": free_after("b", killed=False),
        "not ours": free_after("c", signed=False),
        "lost node, earlier start": free_after("d", pids="elsewhere", start=[1, 9]),
        "other node, this start": free_after("e", pids="elsewhere"),
        "other node, other run": free_after("f", pids="elsewhere", start=[1, 9], run="other"),
    }))
"""


def test_only_a_lock_whose_holder_is_known_to_be_gone_is_taken_over(job):
    done = job.python(PROGRAM, CIUIC_RUN_DIR="run", CIUIC_ATTEMPT="2", CIUIC_GENERATION="1")
    assert done.returncode == 0, done.stderr
    assert {case for case, free in json.loads(done.stdout).items() if free} == {
        "killed",
        "lost node, earlier start",
    }
