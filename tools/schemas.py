"""Generates supervisor/schemas/*.json from the types of the `--json` outputs: `python -P tools/schemas.py [NAME…]`."""

import json
import sys
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

from pydantic import TypeAdapter
from pydantic.json_schema import GenerateJsonSchema

FOLDER = Path(__file__).parents[1] / "supervisor" / "schemas"
# File name -> (command, "module:type").
OUTPUTS = {
    # Runs
    "checkpoints": ("ciuic checkpoints RUN --json", "ciuic.supervisor.replication.listing:CheckpointsOutput"),
    "explain": ("ciuic explain RUN --json", "ciuic.supervisor.view.outputs:ExplainOutput"),
    "export": ("ciuic export RUN --json", "ciuic.supervisor.view.outputs:ExportOutput"),
    "log-line": ("ciuic logs RUN --json: one line", "ciuic.supervisor.view.outputs:LogLineOutput"),
    "profile": ("ciuic profile RUN --json", "ciuic.cli.supervision.profile_table:ProfileOutput"),
    "replay": ("ciuic replay JOURNAL --json", "ciuic.supervisor.view.outputs:ReplayOutput"),
    "report": ("ciuic report RUN --json", "ciuic.supervisor.report.outputs:ReportOutput"),
    "runs": ("ciuic status --json", "ciuic.supervisor.view.outputs:RunsOutput"),
    "status": ("ciuic status RUN --json", "ciuic.supervisor.view.outputs:StatusOutput"),
    # Diagnostics, simulation and benchmarks
    "alert-test": ("ciuic alert-test --json", "ciuic.supervisor.notify.probe:AlertTestJson"),
    "bench-comm": ("ciuic bench comm --json", "ciuic.cli.launch.bench_output:CommJson"),
    "bench-pairs": ("ciuic bench pairs --json", "ciuic.cli.launch.bench_output:PairsJson"),
    "bench-read": ("ciuic bench read DATA --json", "ciuic.cli.launch.bench_output:ReadJson"),
    "diagnose": ("ciuic diagnose LOG… --json", "ciuic.supervisor.diagnose.verdict:DiagnosisJson"),
    "doctor": ("ciuic doctor --json", "ciuic.supervisor.doctor.finding:DoctorJson"),
    "presets": ("ciuic simulate --list --json", "ciuic.supervisor.simulate.presets:PresetsJson"),
    "simulate": ("ciuic simulate --json", "ciuic.supervisor.simulate.output:SimulationJson"),
    "tune": ("ciuic tune --json", "ciuic.node.explain:TuneJson"),
    # Recipes and training
    "fit": ("ciuic trainer fit CONFIG --json", "ciuic.cli.trainer.fit:FitOutput"),
    "plot": ("ciuic check CONFIG --plot --json", "ciuic.config.schedule:Curves"),
    "prepare-data": (
        "ciuic trainer prepare-data DIR --json",
        "ciuic.trainer.data.preparation.output:Prepared",
    ),
}


class _Generator(GenerateJsonSchema):
    """Closes every object, so that validation finds an undeclared key, and omits titles that repeat a name."""

    def field_title_should_be_set(self, _schema: Any) -> bool:
        return False

    def typed_dict_schema(self, schema: Any) -> dict[str, Any]:
        return {"additionalProperties": False, **super().typed_dict_schema(schema)}

    def dataclass_schema(self, schema: Any) -> dict[str, Any]:
        """`asdict` also writes the fields that have a default."""
        result = super().dataclass_schema(schema)
        return {"additionalProperties": False, **result, "required": list(result["properties"])}


def generate(name: str) -> str:
    """The text of one schema file."""
    command, output = OUTPUTS[name]
    schema = TypeAdapter(resolve_name(output)).json_schema(mode="serialization", schema_generator=_Generator)
    for part in (schema, *schema.get("$defs", {}).values()):
        part.pop("title", None)
    return _compact({"$schema": _Generator.schema_dialect, "title": command, **schema}) + "\n"


def _compact(value: Any, depth: int = 0) -> str:
    """JSON with one line per top-level property and per definition."""
    if depth == 2 or not isinstance(value, dict):
        return json.dumps(value, ensure_ascii=False)
    indent = " " * depth
    lines = (f"{indent} {json.dumps(key)}: {_compact(item, depth + 1)}" for key, item in value.items())
    return "{\n" + ",\n".join(lines) + f"\n{indent}}}"


if __name__ == "__main__":
    for wanted in sys.argv[1:] or OUTPUTS:
        (FOLDER / f"{wanted}.json").write_text(generate(wanted), encoding="utf-8")
