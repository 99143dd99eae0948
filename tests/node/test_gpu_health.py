"""Which GPUs are the job's, and which of NVML's figures are hardware faults."""

import pytest

from ciuic.formats.protocol.gpu_health import LOST, RESET_REQUIRED, FaultKind
from ciuic.node.gpu_health import GpuHistory, visible

pytestmark = pytest.mark.quick

GOOD = {
    "index": 0,
    "uuid": "GPU-a",
    "ecc_uncorrected": 0,
    "remapped": {"corrected": 0, "uncorrected": 0, "pending": 0, "failed": 0},
    "recovery_action": "none",
    "nvlink_up": [1, 1, 0, None],
    "nvlink_failures": [0, 2, 0, None],
}
PENDING = {"remapped": {"corrected": 1, "pending": 1, "failed": 0}}
REMAP_FAILED = {"remapped": {"pending": 0, "failed": 1}}
DOWN = {"nvlink_up": [1, 0, 0, None]}


def faults(*samples, stopped=False, pending=True):
    """The faults of one GPU in samples a second apart. A sample with an error or an index replaces GOOD."""
    history, found = GpuHistory(pending_remap_fails=pending), []
    for second, changes in enumerate(samples):
        whole = "index" in changes or any(name.endswith("_problem") for name in changes)
        gpu = {"index": 0, **changes} if whole else GOOD | changes
        found += history.faults([gpu], second, stopped=stopped and second == len(samples) - 1)
    return [(fault.kind, fault.detail) for fault in found]


@pytest.mark.parametrize(
    ("samples", "fault"),
    [
        ([{}, {"handle_problem": LOST}], (FaultKind.LOST, "")),
        ([{}, {"ecc_uncorrected_problem": LOST}], (FaultKind.LOST, "")),
        ([{"handle_problem": LOST}], (FaultKind.LOST, "")),
        ([{"ecc_uncorrected": 3}, {"ecc_uncorrected": 5}], (FaultKind.ECC, "2")),
        ([{"ecc_uncorrected": 3}, {}, {"ecc_uncorrected": 1}], (FaultKind.ECC, "1")),
        ([{}, {"ecc_uncorrected_problem": "Timeout"}, {"ecc_uncorrected": 1}], (FaultKind.ECC, "1")),
        ([{}, REMAP_FAILED], (FaultKind.REMAP_FAILED, "")),
        ([{}, {"recovery_action": "node reboot"}], (FaultKind.RECOVERY_ACTION, "node reboot")),
        ([{}, {"remapped_problem": RESET_REQUIRED}], (FaultKind.RECOVERY_ACTION, "gpu reset")),
        ([{}, DOWN, DOWN], (FaultKind.NVLINK_DOWN, "1")),
        ([{}, {"nvlink_failures": [0, 3, 0, None]}], (FaultKind.NVLINK_RECOVERY, "1")),
    ],
)
def test_what_interrupts_training(samples, fault):
    assert faults(*samples) == [fault]


@pytest.mark.parametrize(
    "samples",
    [
        [{}, {}, {}],
        [{"ecc_uncorrected": 3}] * 3,
        [{"ecc_uncorrected_problem": "Timeout"}, {"ecc_uncorrected": 3}],
        [REMAP_FAILED | {"recovery_action": "drain p2p"}] * 2,
        [{"index": 0}, {"index": 0}],
        [{}, DOWN, {}, DOWN, {}],
        [{}, {"nvlink_up": [None] * 4}, {"nvlink_up": [None] * 4}],
        [{}, {"recovery_action_problem": "Function Not Found"}],
    ],
)
@pytest.mark.parametrize("stopped", [False, True])
def test_what_is_no_fault(samples, stopped):
    assert faults(*samples, stopped=stopped) == []


@pytest.mark.parametrize(
    ("changes", "fault"),
    [
        (PENDING, (FaultKind.REMAP_PENDING, "")),
        (DOWN, (FaultKind.NVLINK_DOWN, "1")),
        ({"handle_problem": "Unknown Error"}, (FaultKind.UNUSABLE, "Unknown Error")),
        ({"uuid": "GPU-next", "ecc_uncorrected": 9}, (FaultKind.LOST, "")),
    ],
)
def test_what_counts_only_before_a_restart(changes, fault):
    assert faults({}, changes) == []
    assert faults({}, changes, stopped=True) == [fault]


def test_a_pending_remapping_counts_only_where_preflight_would_refuse_it():
    assert faults({}, PENDING, stopped=True, pending=False) == []
    assert faults(*[PENDING | {"recovery_action": "drain and reset"}] * 2, stopped=True) == []


@pytest.mark.parametrize(
    ("names", "indexes"),
    [
        ("0", [1]),
        ("2, 0", [3, 1]),
        ("GPU-ab", [1]),
        ("GPU-abc", [2]),
        ("GPU-f,GPU-ab", [3, 1]),
        ("GPU-a", []),
        ("7,MIG-1,-1", []),
        ("", []),
    ],
)
def test_devices_are_selected_as_cuda_does_under_a_device_cgroup(names, indexes):
    gpus = [
        {"index": 0, "handle_problem": "Insufficient Permissions"},
        {"index": 1, "uuid": "GPU-ab"},
        {"index": 2, "uuid": "GPU-abcd"},
        {"index": 3, "uuid": "GPU-f0"},
    ]
    assert [gpu["index"] for gpu in visible(gpus, names)] == indexes
