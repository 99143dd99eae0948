"""Commands of the supervisor, mounted by the top-level command line. Importing this costs typer and nothing else."""

import typer

from ciuic.cli.supervision.commands import (
    alert_test,
    checkpoints,
    demo,
    diagnose,
    doctor,
    explain,
    export,
    init,
    logs,
    operate,
    profile,
    replay,
    report,
    rm,
    service,
    simulate,
    status,
    supervise,
    wait,
)


def mount(app: typer.Typer) -> None:
    """Add every command to the command line."""
    app.command("demo")(demo.demo)
    app.command("init")(init.init)
    app.add_typer(service.app, name="service")
    app.command("supervise")(supervise.supervise)
    app.command("status")(status.status)
    app.command("diagnose")(diagnose.diagnose)
    app.command("doctor")(doctor.doctor)
    app.command("explain")(explain.explain)
    app.command("report")(report.report)
    app.command("logs")(logs.logs)
    app.command("alert-test")(alert_test.alert_test)
    app.command("checkpoints")(checkpoints.checkpoints)
    app.command("export")(export.export)
    app.command("pause")(operate.pause)
    app.command("resume")(operate.resume)
    app.command("cancel")(operate.cancel)
    app.command("wait")(wait.wait)
    app.command("rm")(rm.rm)
    app.command("set")(operate.set_hot)
    app.command("dump")(operate.dump)
    app.command("profile")(profile.profile)
    app.command("ack")(operate.ack)
    app.command("silence")(operate.silence)
    app.command("replay")(replay.replay)
    app.command("simulate")(simulate.simulate)
