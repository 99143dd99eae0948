"""Compiled layers: equal ones share a graph, none runs uncompiled in silence, and the compile phase is marked."""

import json
import logging
from collections import Counter
from functools import partial

import pytest
import torch

from ciuic.config.sections.memory import Memory
from ciuic.config.sections.model import Model
from ciuic.states import Phase
from ciuic.trainer.modeling import compilation
from ciuic.trainer.modeling.build import architecture, build_model, started_architecture
from ciuic.trainer.modeling.compilation import compiler_of
from ciuic.trainer.modeling.moe_balance import Routers
from ciuic.trainer.modeling.tuning import compiled, thrifty
from ciuic_progress import NullPage
from tests.matrix import cases
from tests.trainer.modeling.test_later_families import V4
from tests.trainer.tiny_published import model_settings

# torch's compiler hides these warnings itself, unless they are errors.
pytestmark = pytest.mark.filterwarnings("ignore:The .grad attribute", "ignore:Dynamo detected a call")

LAYERS = 10  # torch's own limit is 8 graphs
TOKENS = torch.arange(32).view(2, 16)
COUNTING = """
import functools, json, os, torch, ciuic.trainer.preload, ciuic.trainer.loop as loop
from ciuic_progress import ProgressRecord
page, graphs = ProgressRecord(os.environ["CIUIC_PAGE"]), []
def counting(graph, inputs):
    facts, run = {"phase": page.read().phase.word, "calls": 0}, torch._dynamo.lookup_backend(os.environ["BACKEND"])(graph, inputs)
    graphs.append(facts)
    def counted(*arguments):
        facts["calls"] += 1
        return run(*arguments)
    return counted
torch.compile = functools.partial(torch.compile, backend=counting)
train = loop.TrainingLoop.train
def recorded(self, progress):
    code = train(self, progress)
    with open(f"{os.environ['CIUIC_RUN_DIR']}/graphs-{self.ranks.rank}.json", "w") as file:
        json.dump(graphs, file)
    return code
loop.TrainingLoop.train = recorded
"""


@pytest.mark.train
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("stage", "recompute", "dtype", "backend", "ranks"),
    [
        (3, "half", "fp32", "eager", 1),
        *(
            pytest.param(*case, marks=pytest.mark.slow)
            for case in (
                (3, "all", "fp8", "aot_eager", 2),
                (3, "none", "fp8", "aot_eager", 2),
                (2, "half", "fp8", "eager", 2),
                (1, "none", "bf16", "aot_eager", 2),
            )
        ),
    ],
)
def test_equal_layers_share_one_graph_and_train_alike(bench, stage, recompute, dtype, backend, ranks):
    plain, run = (
        bench(
            f"compiled-{wanted}",
            world_size=ranks,
            run={"steps": 2},
            model={
                "layers": LAYERS,
                "dense_layers": 0,
                "balance_loss_weight": 0.01,
                "compile_layers": wanted,
            },
            batch={"global_batch_size": 2 * ranks},
            data={"evaluate_interval_steps": 0},
            precision={"dtype": dtype, "fp8_emulate": dtype == "fp8"},
            memory={"recompute": recompute},
            deepspeed={"zero_stage": stage},
        )
        for wanted in (False, True)
    )
    plain.train()
    told = run.train(CIUIC_TEST_BEFORE=COUNTING, BACKEND=backend).text()
    passes = LAYERS * {"none": 1, "half": 1.5, "all": 2}[recompute]
    for rank in range(ranks):
        graphs = json.loads((run.run.path / f"graphs-{rank}.json").read_text())
        assert graphs == [{"phase": "compile", "calls": 2 * passes}]
    assert f"all {LAYERS} layers run compiled; graphs: 1" in told
    assert ("of the matrix FLOPs" in told) == (dtype == "fp8")
    for ours, theirs in zip(run.steps(1), plain.steps(1), strict=True):
        for key in ("loss", "grad_norm", "balance_loss"):
            assert ours[key] == pytest.approx(theirs[key], rel=1e-5 if dtype == "fp32" else 2e-2), key


@pytest.mark.train
def test_a_device_without_the_compiler_trains_and_says_so(gpu_bench):
    run = gpu_bench(
        run={"steps": 1},
        model={"compile_layers": True},
        memory={"recompute": "all"},
        deepspeed={"zero_stage": 3},
        data={"evaluate_interval_steps": 0},
    )
    told = run.train(CIUIC_TEST_BEFORE="import torch; torch.compiler.set_stance('force_eager')").text()
    assert "run uncompiled" in told
    assert "run compiled" not in told


@pytest.fixture
def calls(monkeypatch):
    """The calls of each graph, by its number."""
    found = Counter()

    def counting(graph, _inputs):
        number = len(found)
        found[number] = 0

        def counted(*arguments):
            found[number] += 1
            return graph(*arguments)

        return counted

    torch.compiler.reset()
    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend=counting))
    yield found
    torch.compiler.reset()


def dense_network():
    settings = model_settings("llama", num_hidden_layers=2)
    shape = started_architecture(settings, Model(), vocab_size=32, sequence_length=16)
    return compiled(thrifty(build_model(shape, seed=0), Memory()), wanted=True)


def test_a_later_compilation_is_marked_too_and_too_many_graphs_are_reported(calls, caplog, monkeypatch):
    monkeypatch.setattr(compilation, "MAX_GRAPHS", 2)
    model, page, phases = dense_network(), NullPage(), []
    with compiler_of(model).marking(page), caplog.at_level(logging.WARNING):
        for samples in (2, 2, 1):
            page.mark(step=5, phase=Phase.FORWARD)
            model(input_ids=TOKENS[:samples])
            phases.append(page.read().phase)
        assert phases == [Phase.COMPILE, Phase.FORWARD, Phase.COMPILE]
        assert "compile_layers" not in caplog.text
        assert model(input_ids=TOKENS[:, :8]).logits.isfinite().all()
    assert "run uncompiled from here on: more than 2 graphs" in caplog.text
    assert calls == {0: 4, 1: 2}


def test_a_layer_that_cannot_be_one_graph_is_reported_and_compiled_in_parts(calls, caplog):
    model = dense_network()
    for layer in model.model.layers:
        layer.mlp.register_forward_hook(torch.compiler.disable(lambda *_: None))
    with caplog.at_level(logging.INFO):
        model(input_ids=TOKENS).logits.sum().backward()
        compiler_of(model).report()
    assert caplog.text.count("run uncompiled from here on") == 1
    assert "run compiled" not in caplog.text
    assert calls.total() > 0


def family_network(name):
    if name in {"deepseek_v2", "mtp"}:
        keys = {"mtp_loss_weight": 0.3} if name == "mtp" else {"family": name}
        shape = architecture(Model(layers=LAYERS, hidden_size=32, **keys), vocab_size=32, sequence_length=16)
        return build_model(shape, seed=0)
    settings = (
        model_settings(name) if name != "deepseek_v4" else V4 | {"layer_types": None, "mlp_layer_types": None}
    )
    shape = started_architecture(
        settings | {"num_hidden_layers": LAYERS}, Model(), vocab_size=32, sequence_length=16
    )
    return build_model(shape, seed=0)


KINDS = {"deepseek_v2": 2, "mtp": 3, "deepseek_v4": 3, "llama": 1, "qwen2": 1, "qwen3": 1}


@pytest.mark.timeout(600)
@pytest.mark.parametrize("family", cases(list(KINDS), default=["qwen3"]))
def test_each_family_needs_one_graph_for_each_kind_of_layer(calls, family):
    found = []
    for wanted in (False, True):
        model = compiled(thrifty(family_network(family), Memory(recompute="all")), wanted=wanted)
        routers = Routers(model, Model(balance_loss_weight=0.01, router_bias_speed=0), torch.device("cpu"))
        with routers.watching():
            ahead = {"ahead": TOKENS[:, 1:]} if family == "mtp" else {}
            loss = model(input_ids=TOKENS, use_cache=False, **ahead).logits.square().sum()
        (loss + (routers.balance_loss(2) or 0) + (model.ahead_loss if ahead else 0)).backward()
        found.append(([parameter.grad for parameter in model.parameters()], routers._counts))
    torch.testing.assert_close(*found)
    assert len(calls) == KINDS[family]
    assert calls.total() == 2 * len(model.model.layers)
