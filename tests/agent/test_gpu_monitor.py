"""The GPU health monitor as an agent runs it: its own process, the real pynvml, a scripted driver."""

import contextlib
import time
import urllib.request
from pathlib import Path

import pytest

from ciuic.agent.diagnostics.gpu_monitor_client import CHECK_S, GpuMonitor
from ciuic.formats.protocol.gpu_health import FaultKind
from ciuic.messages import code_of
from tests.ports import free_port
from tests.waiting import wait_for


class Watched:
    """A monitor whose clock stands still unless the test moves it, so that no check times out by chance."""

    def __init__(self, devices: str, exporter=()) -> None:
        self.told: list[str] = []
        self.now = time.monotonic()
        self.monitor = GpuMonitor(devices, self.told.append, pending_remap_fails=True, exporter=exporter)

    def until(self, condition) -> None:
        wait_for(lambda: self.monitor.poll(self.now) or condition(), what=lambda: f"the monitor: {self.told}")

    def check(self) -> None:
        self.monitor.check(self.now)
        self.until(lambda: not self.monitor.checking)

    @property
    def faults(self):
        return [(fault.gpu, fault.kind, fault.detail) for fault in self.monitor.faults(self.now)]

    @property
    def codes(self):
        return [code_of(text) for text in self.told]


@pytest.fixture
def watch():
    made = []

    def begin(devices: str, exporter=()) -> Watched:
        made.append(Watched(devices, exporter))
        made[-1].check()
        return made[-1]

    yield begin
    for one in made:
        one.monitor.end()


@pytest.mark.parametrize(
    ("figures", "kind", "detail"),
    [
        ({"ecc": 4}, FaultKind.ECC, "1"),
        ({"handle": -15}, FaultKind.LOST, ""),
        ({"ecc": -16}, FaultKind.RECOVERY_ACTION, "gpu reset"),
        ({"recovery": 2}, FaultKind.RECOVERY_ACTION, "node reboot"),
        ({"link_state2": 0}, FaultKind.NVLINK_DOWN, "2"),
        ({"link_failures3": 1}, FaultKind.NVLINK_RECOVERY, "3"),
        ({"pending": 1}, FaultKind.REMAP_PENDING, ""),
    ],
)
def test_a_check_finds_each_fault(gpus, watch, figures, kind, detail):
    before = {"ecc": 3, "links": 4, "recovery": 0}
    gpus.say({}, before)
    one = watch("0,1")
    gpus.say({}, before | figures)
    one.check()
    assert one.faults == [(1, kind, detail)]
    assert not one.monitor.settled(one.now), "exit records wait until the heartbeat has the fault"
    assert one.monitor.settled(one.now + 1)


def test_a_fault_is_found_unasked(gpus, watch):
    one = watch("0")
    gpus.say({"ecc": 1})
    one.until(lambda: one.faults)
    assert one.told == ["GPU 0 has new uncorrectable ECC errors (1)"]


@pytest.mark.parametrize("devices", ["1", "GPU-2"])
def test_harmless_events_and_the_gpus_of_other_jobs_are_no_fault(gpus, watch, devices):
    denied, ours = {"handle": -4}, {"ecc": 2, "links": 4, "link_state3": 0, "remapped": -3}
    gpus.say(denied, {}, ours)
    one = watch(devices)
    gpus.say(denied, {"handle": -15}, ours | {"ecc_corrected": 90, "link_replays0": 500, "link_state1": 2})
    gpus.xid(1, 79)
    for xid in (13, 13, 31, 43, 45, 145):
        gpus.xid(2, xid)
    one.until(lambda: one.told and "Xid 145" in one.told[-1])
    one.check()
    assert one.faults == []
    assert one.codes == ["gpu_health.xid_ignored"] * 5
    gpus.xid(2, 79)
    one.until(lambda: one.faults)
    assert one.faults == [(2, FaultKind.XID, "79")]


def test_without_events_the_figures_are_still_watched(gpus, watch):
    gpus.say({"events": -3})
    one = watch("0")
    gpus.say({"ecc": 1})
    one.check()
    assert one.codes == ["gpu_health.no_events", "gpu_health.fault_ecc"]


def test_a_driver_that_hangs_delays_one_check_and_events_still_arrive(gpus, watch):
    one = watch("0")
    gpus.say({"hangs": 1})
    for delay_s in (CHECK_S, 0):
        one.monitor.check(one.now)
        one.now += delay_s + 0.01
        one.monitor.poll(one.now)
        assert not one.monitor.checking
    assert (one.faults, set(one.codes)) == ([], {"gpu_health.check_skipped"})
    gpus.xid(0, 119)
    one.until(lambda: one.faults)


def scrape(port: int) -> str:
    with contextlib.suppress(OSError), urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics") as answer:
        return answer.read().decode()
    return ""


def test_a_metrics_query_that_hangs_delays_no_check(gpus, watch, tmp_path):
    """The exporter also asks for the GPUs of other jobs."""
    gpus.say({}, {})
    one = watch("0", (tmp_path, 1, "n1", "127.0.0.1", port := free_port()))
    wait_for(lambda: 'gpu="1"' in scrape(port), what="a sample")
    gpus.say({}, {"hangs": 1})
    one.until(lambda: any("has not answered" in text for text in one.told))
    gpus.say({"ecc": 1}, {"hangs": 1})
    one.check()
    assert one.faults == [(0, FaultKind.ECC, "1")]


def test_a_driver_that_refuses_delays_no_check_stops_no_scrape_and_is_asked_again(gpus, watch, tmp_path):
    gpus.say({"init": -18})
    one = watch("0", (tmp_path, 1, "n1", "127.0.0.1", port := free_port()))
    assert [code for code in one.codes if code] == ["gpu_health.not_monitored", "gpu_health.check_skipped"]
    wait_for(lambda: scrape(port), what="the exporter")
    gpus.say({"handle": -15})
    one.until(lambda: one.faults)


def test_a_driver_that_crashes_is_no_fault_and_loses_no_baseline(gpus, watch):
    one = watch("0")
    gpus.say({"crashes": 1})
    one.check()
    assert (one.faults, one.codes) == ([], ["gpu_health.monitor_exited", "gpu_health.check_skipped"])
    gpus.say({"ecc": 1})
    one.now += 2
    one.until(lambda: one.faults)


@pytest.mark.skipif(Path("/dev/nvidiactl").exists(), reason="this machine has a driver")
@pytest.mark.parametrize(("devices", "codes"), [("", []), ("0", ["gpu_health.not_monitored"])])
def test_without_gpus_a_restart_waits_for_nothing(watch, devices, codes):
    one = watch(devices)
    one.monitor.check(one.now)
    assert one.monitor.settled(one.now)
    assert one.codes == codes


@pytest.mark.parametrize("remains", [False, True])
def test_drain_p2p_is_a_fault_only_if_it_outlasts_the_workers(gpus, watch, remains):
    gpus.say({"recovery": 0})
    one = watch("0")
    gpus.say({"recovery": 3})
    one.check()  # after a crash, while other ranks still run
    assert one.faults == []
    one.monitor.check(one.now, idle=True)
    if remains:
        one.now += CHECK_S - 1
    else:
        one.monitor._handle({"gpus": [{"index": 0, "recovery_action": "drain p2p"}], "requests": 3}, one.now)
        gpus.say({"recovery": 0})
    one.until(lambda: not one.monitor.checking)
    assert one.faults == [(0, FaultKind.RECOVERY_ACTION, "drain p2p")] * remains


@pytest.mark.parametrize("order", ["xid count", "count xid", "count action", "action"])
def test_a_contained_error_is_no_fault_but_a_later_error_is(order):
    one, gpu = Watched("0"), {"index": 0, "ecc_uncorrected": 0, "recovery_action": "none"}
    counted = gpu | {"ecc_uncorrected": 1}
    reports = {
        "start": {"gpus": [gpu], "requests": 0},
        "xid": {"gpu": 0, "xid": 94},
        "count": {"gpus": [counted], "requests": 0},
        "action": {"gpus": [counted | {"recovery_action": "drain and reset"}], "requests": 0},
    }
    for name in f"start {order} count count".split():
        one.monitor._handle(reports[name], one.now)
    assert (one.faults, one.codes) == ([], ["gpu_health.contained"])
    for _ in range(2):
        one.monitor._handle({"gpus": [gpu | {"ecc_uncorrected": 2}], "requests": 0}, one.now + 60)
    assert one.faults == [(0, FaultKind.ECC, "1")]


def test_the_row_that_a_contained_error_leaves_pending_prevents_no_restart(gpus, watch):
    gpus.say({"recovery": 0})
    one = watch("0")
    gpus.say({"recovery": 4, "ecc": 1, "pending": 1})
    one.check()
    one.now += 3600
    one.check()
    assert one.faults == []
