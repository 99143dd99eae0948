"""`make test-site` from outside: what it needs, and what is left when it is killed."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cleanup import processes_with
from tests.cluster.site import build, run
from tests.waiting import wait_for


@pytest.mark.parametrize(
    ("uid", "missing", "words"),
    [
        (1000, "", "root is needed"),
        (0, "mmdebstrap", "mmdebstrap is missing: apt-get install mmdebstrap"),
        (0, "micromamba", "micromamba is missing"),
    ],
)
def test_what_is_missing_is_named(uid, missing, words, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: uid)
    monkeypatch.setattr(build.shutil, "which", lambda name: name != missing)
    monkeypatch.setattr(run, "FUSE", tmp_path)
    monkeypatch.setattr(sys, "argv", ["run.py", "--cache", str(tmp_path)])
    with pytest.raises(SystemExit, match=words):
        run.main()


@pytest.mark.slow
def test_a_killed_site_leaves_no_process_and_no_mount(tmp_path):
    if os.geteuid() != 0 or build.Cache(run.CACHE).missing():
        pytest.skip("needs root, and the files that make test-site builds")
    mark = f"SITE_MARK={tmp_path}"
    script = 'sudo env "$0" setsid -f sleep infinity; echo started; exec sleep infinity'
    command = [sys.executable, "-P", run.__file__, "--exec", "sh", "-c", script, mark]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as site:
        try:
            assert site.stdout.readline() == b"started\n"
            assert wait_for(lambda: processes_with(mark), what="the daemon")
            assert str(run.CACHE.resolve()) not in Path("/proc/mounts").read_text()
        finally:
            site.kill()
    wait_for(lambda: not processes_with(mark), what="the daemon's end")
