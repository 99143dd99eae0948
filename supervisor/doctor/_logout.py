"""Checks of what a logout does to the supervisor and to jobs on this machine."""

from contract.messages import Message
from slurm.node._logind import Logind
from supervisor.doctor.finding import Finding, State, ok, skipped


def judge_logout(seen: Logind | None, *, user_service: bool, private_shm: bool = False) -> list[Finding]:
    """`user_service`: the supervisor is installed as one, and so needs lingering."""
    if seen is None:
        return [skipped("machine.linger", Message("doctor.no_logind"))]
    user = seen.user
    linger = ok("machine.linger", Message("doctor.linger_on" if seen.lingers else "doctor.linger_unused"))
    ipc = ok("machine.remove-ipc", Message("doctor.ipc_kept"))
    kill = ok("machine.kill-user-processes", Message("doctor.processes_kept"))
    if user_service and not seen.lingers:
        linger = Finding(
            id=linger.id,
            state=State.WARN,
            what=Message("doctor.linger_off", user=user),
            why=Message("doctor.linger_why"),
            fix=Message("doctor.linger_fix", user=user),
        )
    if seen.removes_ipc and not private_shm:
        ipc = Finding(
            id=ipc.id,
            state=State.WARN,
            what=Message("doctor.ipc_removed", user=user),
            why=Message("doctor.ipc_why"),
            fix=Message("doctor.ipc_fix", user=user),
        )
    if seen.kills_processes:
        kill = Finding(
            id=kill.id,
            state=State.WARN,
            what=Message("doctor.processes_killed", user=user),
            why=Message("doctor.processes_why"),
            fix=Message("doctor.processes_fix", user=user),
        )
    return [linger, ipc, kill]
