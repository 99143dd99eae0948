"""DeepSeek-V3.2, whose indexers learn by a loss of their own, and V4, whose shape comes from a config.json."""

import json
from copy import deepcopy

import pytest
import torch
from transformers import AutoModelForCausalLM

from ciuic.config.pretrained import shaped
from ciuic.config.sections.model import Model
from ciuic.trainer.modeling.build import architecture, build_model, started_architecture
from ciuic.trainer.modeling.precision import fits_fp8
from ciuic.trainer.modeling.sparse_indexer import Indexers, _projections, _scores
from ciuic.trainer.optim.muon import takes_muon
from ciuic.trainer.optim.param_groups import decays
from tests.matrix import cases
from tests.messages.coded import Coded

TOPK, LENGTH, VOCABULARY = 8, 32, 300
SPARSE = Model(
    family="deepseek_v32",
    hidden_size=64,
    intermediate_size=96,
    moe_intermediate_size=16,
    layers=2,
    routed_experts=4,
    index_topk=TOPK,
)
V4 = {
    "model_type": "deepseek_v4",
    "vocab_size": 8192,
    "hidden_size": 64,
    "moe_intermediate_size": 32,
    "num_hidden_layers": 3,
    "num_attention_heads": 4,
    "num_key_value_heads": 1,
    "head_dim": 32,
    "partial_rotary_factor": 0.5,
    "q_lora_rank": 32,
    "n_routed_experts": 4,
    "n_shared_experts": 1,
    "num_experts_per_tok": 2,
    "routed_scaling_factor": 1.0,
    "initializer_range": 0.02,
    "sliding_window": 16,
    "o_groups": 2,
    "o_lora_rank": 32,
    "index_n_heads": 2,
    "index_head_dim": 32,
    "index_topk": 4,
    "hc_mult": 2,
    "layer_types": ["heavily_compressed_attention", "compressed_sparse_attention", "sliding_attention"],
    "mlp_layer_types": ["hash_moe", "moe", "moe"],
    "compress_rates": {"compressed_sparse_attention": 4, "heavily_compressed_attention": 8},
    "max_position_embeddings": 256,
}
PLAIN = {"data": {"evaluate_interval_steps": 0}, "precision": {"dtype": "fp32"}}


def sparse_network():
    return build_model(architecture(SPARSE, vocab_size=VOCABULARY, sequence_length=LENGTH), seed=3)


def library_network(ours):
    """transformers' own way, with the same weights."""
    plain = AutoModelForCausalLM.from_config(deepcopy(ours.config), attn_implementation="eager")
    plain.load_state_dict(ours.state_dict())
    return plain


def tokens():
    torch.manual_seed(0)
    return torch.randint(0, VOCABULARY, (2, LENGTH))


def test_the_sparse_network_is_that_of_transformers():
    """The same tokens chosen, the same attention over them, with or without an eye on it."""
    ours = sparse_network()
    wanted = library_network(ours)(input_ids=tokens(), use_cache=False).logits
    with Indexers(ours, SPARSE).watching():
        found = ours(input_ids=tokens(), use_cache=False).logits
    torch.testing.assert_close(found, wanted, rtol=1e-4, atol=1e-5)


def test_the_indexers_loss_is_the_reports():
    """Token by token: what the heads gave to the chosen tokens, against what the indexer thought of them."""
    ours = sparse_network()
    indexers = Indexers(ours, SPARSE)
    shown = library_network(ours)(input_ids=tokens(), use_cache=False, output_attentions=True).attentions
    with indexers.watching():
        ours(input_ids=tokens(), use_cache=False)
    looks = list(indexers._looks)
    wanted = 0.0
    for look, attention in zip(looks, shown, strict=True):
        scores = _scores(*_projections(look.indexer, *look.given), look.indexer.softmax_scale)
        for sample in range(2):
            for place in range(LENGTH):
                seen = look.chosen[sample, place][look.seen[sample, place]].tolist()
                assert len(seen) == len(set(seen)) == min(TOPK, place + 1)
                assert max(seen) <= place
                best = scores[sample, place, : place + 1].topk(len(seen)).values
                torch.testing.assert_close(scores[sample, place, seen].sort().values, best.sort().values)
                given = attention[sample, :, place, seen].mean(dim=0)
                thought = scores[sample, place, seen].log_softmax(dim=0)
                wanted += float((given * (given.log() - thought)).sum().detach()) / len(looks)
    assert float(indexers.loss().detach()) == pytest.approx(wanted, rel=1e-4)


@pytest.mark.parametrize("chunk", [5, LENGTH])
def test_the_loss_in_chunks_has_the_gradient_of_the_whole_and_saves_no_scores(monkeypatch, chunk):
    monkeypatch.setattr("ciuic.trainer.modeling.sparse_indexer.INDEXER_QUERIES", chunk)
    ours, length = sparse_network(), LENGTH - 1  # unlike every other dimension
    indexers, records = Indexers(ours, SPARSE), torch.arange(length) < torch.tensor([[length], [17]])
    with indexers.watching():
        ours(input_ids=tokens()[:, :length], use_cache=False)
    wanted = 0
    for look in indexers._looks:
        scores = (
            _scores(*_projections(look.indexer, *look.given), look.indexer.softmax_scale)
            .gather(-1, look.chosen)
            .masked_fill(~look.seen, -1e9)
        )
        each = torch.nn.functional.kl_div(scores.log_softmax(-1), look.weights, reduction="none")
        wanted += each[records].sum() / SPARSE.layers
    saved = []
    with torch.autograd.graph.saved_tensors_hooks(lambda t: saved.append(t.shape) or t, lambda t: t):
        found = indexers.loss(records.long())
    assert saved
    assert not [shape for shape in saved if shape[-1:] == (length,) and len(shape) > 2]
    torch.testing.assert_close(found, wanted, rtol=1e-4, atol=1e-6)
    weights = [p for name, p in ours.named_parameters() if ".indexer." in name]
    torch.testing.assert_close(torch.autograd.grad(found, weights), torch.autograd.grad(wanted, weights))


@pytest.mark.parametrize("recompute", [False, True])
def test_the_indexers_learn_from_their_loss_alone_and_nothing_else_does(recompute):
    ours = sparse_network()
    if recompute:
        ours.activation_checkpointing_enable()
    indexers = Indexers(ours, SPARSE)
    with indexers.watching():
        loss = ours(input_ids=tokens(), use_cache=False).logits.float().logsumexp(dim=-1).sum()
    indexed = indexers.loss()
    indexed.backward()
    moved = {name for name, p in ours.named_parameters() if p.grad is not None and p.grad.abs().sum() > 0}
    assert moved == {name for name, _ in ours.named_parameters() if ".indexer." in name}
    before = {name: p.grad.clone() for name, p in ours.named_parameters() if name in moved}
    loss.backward()
    assert indexers.loss() is None, "what is computed again is not looked at again"
    for name, p in ours.named_parameters():
        if name in before:
            torch.testing.assert_close(p.grad, before[name], msg=name)


def test_the_indexers_come_to_choose_what_the_attention_looks_at():
    model = SPARSE.model_copy(update={"initializer_range": 0.2})
    ours = build_model(architecture(model, vocab_size=VOCABULARY, sequence_length=LENGTH), seed=3)
    indexers = Indexers(ours, model)
    optimizer = torch.optim.Adam([p for name, p in ours.named_parameters() if ".indexer." in name], lr=0.01)
    losses = []
    for _ in range(40):
        with indexers.watching(), torch.no_grad():
            ours(input_ids=tokens(), use_cache=False)
        optimizer.zero_grad()
        loss = indexers.loss()
        loss.backward()
        optimizer.step()
        losses.append(float(loss.detach()))
    assert losses[-1] < losses[0] / 2, losses


@pytest.mark.train
def test_the_sparse_network_trains_alike_under_every_division_and_goes_on_as_if_nothing_had_been(bench):
    keys = {
        **PLAIN,
        "model": {"family": "deepseek_v32", "index_topk": 8},
        "run": {"steps": 6},
        "batch": {"micro_batch_size": 4},
        "schedule": {"kind": "constant", "warmup": 0},
        "optimizer": {"lr": 0.003},
        "checkpoint": {"interval_steps": 3},
    }
    found = []
    for stage in (1, 3):
        run = bench(f"stage-{stage}", deepspeed={"zero_stage": stage}, **keys)
        run.train()
        lines = run.steps(1)
        found.append([[line["loss"], line["indexer_loss"], line["grad_norm"]] for line in lines])
    run.train(CIUIC_MAX_STEP="3")
    again = {line["step"]: line["loss"] for line in run.steps(2)}
    assert sorted(again) == list(range(4, 7))
    assert [again[step] for step in sorted(again)] == [line["loss"] for line in lines[3:]]
    # Routers and indexers choose all or nothing: later, rounding tells two divisions apart.
    assert found[0][0] == pytest.approx(found[1][0], rel=1e-4, abs=1e-7)
    for one, other in zip(*found, strict=True):
        assert one[0] == pytest.approx(other[0], rel=0.01)
    assert found[0][-1][0] < found[0][0][0]


def test_the_shape_of_v4_comes_from_its_config_json(tmp_path):
    path = tmp_path / "config.json"
    path.write_text(json.dumps(V4))
    model, problems = shaped(Model(hf_config=str(path)))
    assert problems == []
    assert (model.family, model.layers, model.routed_experts) == ("deepseek_v4", 3, 4)
    assert shaped(Model(hf_config=str(path), kv_lora_rank=16))[1] == [
        Coded("errors.located", where="model.kv_lora_rank", what=Coded("models.not_in_v4"))
    ]
    assert Model(family="deepseek_v4").contradictions()
    again, problems = shaped(Model.model_validate(model.model_dump()))
    assert (again, problems) == (model, []), "a run's own copy of its configuration has all keys"


def test_weights_of_v32_may_go_on_with_fewer_chosen_tokens(tmp_path):
    settings = architecture(SPARSE, vocab_size=VOCABULARY, sequence_length=LENGTH).to_dict()
    path = tmp_path / "config.json"
    path.write_text(json.dumps(settings))
    for wanted, topk in (({}, TOPK), ({"index_topk": 5}, 5)):
        model, problems = shaped(Model(hf_config=str(path), **wanted))
        assert (model.family, model.index_topk, model.index_heads, problems) == ("deepseek_v32", topk, 4, [])
        config = started_architecture(settings, model, vocab_size=VOCABULARY, sequence_length=LENGTH)
        assert config.index_topk == topk
    assert "index_heads" in shaped(Model(hf_config=str(path), index_heads=2))[1][0]


def test_v4s_first_routers_spread_the_tokens_and_its_parts_are_treated_as_they_are():
    config = started_architecture(V4, Model(), vocab_size=8192, sequence_length=64)
    network = build_model(config, seed=3)
    table = network.model.layers[0].mlp.gate.tid2eid
    assert all(len(set(row.tolist())) == 2 for row in table[:200]), "each token has different experts"
    counts = torch.bincount(table.flatten(), minlength=4).float()
    assert (counts / counts.mean() - 1).abs().max() < 0.05
    assert torch.equal(table, build_model(config, seed=3).model.layers[0].mlp.gate.tid2eid)
    names = [name for name, _ in network.named_parameters()]
    biases = [name for name in names if name.endswith("position_bias")]
    indexers = [
        name for name in names if ".indexer." in name
    ]  # they get no gradient: decay alone would empty them
    assert len(biases) > 1 < len(indexers)
    assert not any(decays(name, 2) or takes_muon(name, 2) for name in (*biases, *indexers))
    assert not fits_fp8(network.model.layers[0].self_attn.o_a_proj, "o_a_proj"), (
        "a grouped product is no plain one"
    )


@pytest.mark.train
@pytest.mark.parametrize("dtype", cases(["fp32", "bf16"], default=["bf16"]))
def test_v4_trains_and_goes_on_as_if_nothing_had_been(bench, tmp_path, dtype):
    path = tmp_path / "config.json"
    path.write_text(json.dumps(V4))
    run = bench(
        run={"steps": 4},
        batch={"global_batch_size": 4, "micro_batch_size": 1},
        data={"evaluate_interval_steps": 4, "evaluate_samples": 2},
        precision={"dtype": dtype},
        shape={"hf_config": str(path), "balance_loss_weight": 0.001, "router_bias_speed": 0.0},
        deepspeed={"zero_stage": 3 if dtype == "fp32" else 1},
        schedule={"kind": "constant", "warmup": 0},
        optimizer={"lr": 0.003},
        checkpoint={"interval_steps": 2},
        numerics={"cross_check_interval_steps": 3},
    )
    assert "cross-check passed" in run.train().text()
    lines = run.steps(1)
    assert lines[-1]["loss"] < lines[0]["loss"]
    assert len(lines[0]["router_violation"]) == 2, (
        "routers that look their experts up have no balance to tell"
    )
    run.train(CIUIC_MAX_STEP="2")
    assert [line["loss"] for line in run.steps(2)] == [line["loss"] for line in lines[2:]]
