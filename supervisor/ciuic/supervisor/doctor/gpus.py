"""Checks that the driver answers and that this machine's GPUs would pass a job's preflight."""

from ciuic.agent.diagnostics import devices
from ciuic.messages import Message, join
from ciuic.node.gpu_health import accessible
from ciuic.node.preflight import Figures, judge
from ciuic.supervisor.doctor.finding import Finding, State, ok, skipped

_ID = "machine.gpus"
_NVML_S = 10.0
_NO_DRIVER = ("Shared Library Not Found", "Driver Not Loaded")  # pynvml's texts on a machine without GPUs


def probe_gpus() -> Finding:
    """A warning at most: the job may use other GPUs."""
    try:
        gpus = devices.ask(seconds=_NVML_S)
    except devices.DevicesError as error:
        if any(text in str(error) for text in _NO_DRIVER):
            return skipped(_ID, Message("doctor.gpus_none"))
        return _warning(error.args[0], Message("doctor.gpus_driver_fix"))
    ours = accessible(gpus)
    if not ours:
        return skipped(_ID, Message("doctor.gpus_none"))
    if problems := judge(Figures(gpus_wanted=len(ours), gpus=ours)).problems:
        return _warning(join(problems), Message("doctor.gpus_fix"))
    return ok(_ID, Message("doctor.gpus_ok", n=len(ours)))


def _warning(what: str, fix: str) -> Finding:
    return Finding(id=_ID, state=State.WARN, what=what, why=Message("doctor.gpus_why"), fix=fix)
