"""Optional checks of alert receivers and checkpoint replica stores."""

import os

from ciuic.config import RunConfig
from ciuic.messages import Message
from ciuic.replicas.store import StoreError
from ciuic.replicas.target import Kind, open_store, wanted
from ciuic.supervisor.doctor.finding import Finding, State, failure, ok, skipped, warning
from ciuic.supervisor.notify.probe import try_receivers

_NO_RUN = "doctor"  # a name no run has: its list of checkpoints is empty


def probe_alerts(config: RunConfig) -> list[Finding]:
    """Sends one message to each receiver of [alerts]."""
    receivers = config.alerts.receivers
    if not receivers:
        return [warning("alerts", Message("doctor.no_receiver"), "doctor.no_receiver")]
    return [
        ok(f"alerts.{trial.receiver}", Message("doctor.delivered"))
        if trial.delivered
        else Finding(
            id=f"alerts.{trial.receiver}",
            state=State.FAIL,
            what=Message("doctor.not_delivered", reason=trial.reason),
            why=Message("doctor.not_delivered_why"),
            fix=trial.hint,
        )
        for trial in try_receivers(receivers)
    ]


def probe_copies(config: RunConfig) -> list[Finding]:
    """Lists what a run that does not exist has there: credentials, address and bucket must be right for that."""
    kinds = wanted(config)
    if not kinds:
        return [skipped("copies", Message("doctor.no_replicas"))]
    return [_store(config, kind) for kind in kinds]


def _store(config: RunConfig, kind: Kind) -> Finding:
    try:
        store = open_store(config, kind, _NO_RUN, os.environ)
        store.names()
    except StoreError as error:
        return failure(f"copies.{kind}", str(error), "doctor.store")
    return ok(f"copies.{kind}", Message("doctor.store_ok", store=store.where))
