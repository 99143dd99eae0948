"""Checks of what a logout does to the supervisor and to jobs on this machine."""

from ciuic.messages import Message
from ciuic.node.logind import Logind
from ciuic.supervisor.doctor.finding import Finding, ok, skipped, warning


def judge_logout(seen: Logind | None, *, user_service: bool, private_shm: bool = False) -> list[Finding]:
    """`user_service`: the supervisor is installed as one, and so needs lingering."""
    if seen is None:
        return [skipped("machine.linger", Message("doctor.no_logind"))]
    user = seen.user
    linger = ok("machine.linger", Message("doctor.linger_on" if seen.lingers else "doctor.linger_unused"))
    ipc = ok("machine.remove-ipc", Message("doctor.ipc_kept"))
    kill = ok("machine.kill-user-processes", Message("doctor.processes_kept"))
    if user_service and not seen.lingers:
        linger = warning(linger.id, Message("doctor.linger_off", user=user), "doctor.linger", user=user)
    if seen.removes_ipc and not private_shm:
        ipc = warning(ipc.id, Message("doctor.ipc_removed", user=user), "doctor.ipc", user=user)
    if seen.kills_processes:
        kill = warning(kill.id, Message("doctor.processes_killed", user=user), "doctor.processes", user=user)
    return [linger, ipc, kill]
