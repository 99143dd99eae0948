"""A supervised run with a mirror: training goes on whatever the store does, people are told, nothing is lost."""

import shutil

from ciuic.config import read_resolved
from ciuic.formats.journal import events as ev
from ciuic.replicas.fetch import examine
from ciuic.replicas.report import read_report
from ciuic.replicas.target import Kind, open_store
from tests.standin import expected_losses
from tests.storage import CREDENTIALS, Fault, find_secrets
from tests.waiting import wait_for

LABEL = "metadata.labels.ciuic.io/checkpoint-path=s3://bucket/runs"


def test_an_outage_of_the_store_disturbs_nobody_and_is_told_with_its_end(harness, proxy, tmp_path) -> None:
    proxy.become(Fault(kind="refuse"))
    (tmp_path / "backup").mkdir()
    mirror = (f"mirror.endpoint={proxy.endpoint}", "mirror.alert_minutes=0.05", "mirror.request_timeout_s=1")
    backup = (f"backup.directory={tmp_path / 'backup'}", "backup.period_minutes=0")
    gate = harness.gate(57)
    run = harness.standin(steps=60, settings=(LABEL, *mirror, *backup), start=False)
    process = harness.supervise("--until-done", **CREDENTIALS)
    wait_for(lambda: any("copy" in item.key for item in run.events(ev.AlertQueued)), seconds=60)
    (told,) = [item for item in run.events(ev.AlertQueued) if item.key.startswith("copy:")]
    assert "copy:mirror" in told.key
    assert "cannot be reached" in told.text["en"] or "cut off" in told.text["en"]
    facts = {item["kind"]: item for item in run.status()["copies"]}
    assert facts["mirror"]["trouble"]
    assert facts["mirror"]["behind_s"] > 0
    run.wait_at(gate, ranks=2)
    proxy.become(Fault())
    gate.open()
    # The run is over long before the next try; its supervisor stays for the last copy.
    run.wait_for_end()
    assert process.wait(60) == 0
    assert [item.step for item in run.events(ev.Recovered)] == []
    assert any("copy-back:mirror" in item.key for item in run.events(ev.AlertQueued))
    for kind in Kind:
        assert read_report(run.directory, kind).newest[0] == 60
        store = open_store(read_resolved(run.directory.config), kind, run.id, CREDENTIALS)
        newest = max(store.names())
        assert examine(store, newest, deep=True).valid
        assert newest.startswith("step-000000060")
    assert not find_secrets(tmp_path)
    shown = harness.ciuic("checkpoints", run.id, **CREDENTIALS).stdout
    assert "mirror" in shown
    assert "60" in shown
    assert expected_losses(60)[60] > 0
    shutil.rmtree(tmp_path / "backup")
    listed = harness.ciuic("checkpoints", run.id, "--verify", "--lang", "en", check=False, **CREDENTIALS)
    assert listed.returncode == 1
    assert "backup cannot be read: the destination does not exist" in listed.stdout
