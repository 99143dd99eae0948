"""torch's compiler traces the variable-length kernel here, which it cannot on the simulated device."""

import pytest
import torch

from ciuic.trainer.modeling.tuning import compiled
from ciuic.trainer.modeling.varlen import VARLEN
from tests.gpu.simulated import flash
from tests.gpu.varlen_cases import assert_equal, batch_of, engine_of
from tests.matrix import cases


@pytest.mark.filterwarnings("ignore:The .grad attribute", "ignore:Dynamo detected a call")
@pytest.mark.parametrize("backend", cases(["eager", "aot_eager"], default=["eager"]))
def test_one_graph_serves_any_number_and_length_of_records(monkeypatch, caplog, backend):
    graphs, compile_ = [], torch.compile

    def counting(graph, inputs):
        graphs.append(graph.code)
        return torch._dynamo.lookup_backend(backend)(graph, inputs)

    flash.install()
    torch.compiler.reset()
    monkeypatch.setattr(torch, "compile", lambda *given, **more: compile_(*given, backend=counting, **more))
    engine = engine_of("grouped keys", "cpu")
    batches = [batch_of([25]), batch_of([12, 3, 11]), batch_of([5, 4, 3, 6, 7])]
    masked = engine.results(batches)
    compiled(engine.module, wanted=True).config._attn_implementation = VARLEN
    assert_equal(engine.results(batches), masked, backend)
    assert ["varlen_attn" in graph for graph in graphs] == [True]
    assert "uncompiled" not in caplog.text
