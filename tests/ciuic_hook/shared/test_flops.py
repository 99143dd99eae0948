"""The cost of a token, against torch's count of the operations."""

import pytest

from ciuic_hook.shared.measuring.flops import flop_facts


@pytest.mark.train
def test_a_token_costs_only_the_experts_that_it_uses(monkeypatch):
    import torch
    import transformers
    from torch.utils.flop_counter import FlopCounterMode

    monkeypatch.setattr(torch.cuda, "get_device_name", lambda _: "NVIDIA H800")
    config = transformers.DeepseekV3Config(
        vocab_size=64, hidden_size=128, intermediate_size=128, moe_intermediate_size=128, num_hidden_layers=2,
        first_k_dense_replace=1, n_routed_experts=16, num_experts_per_tok=2, n_group=1, topk_group=1,
        num_attention_heads=2, num_key_value_heads=2, q_lora_rank=32, kv_lora_rank=32, qk_rope_head_dim=8,
        qk_nope_head_dim=8, v_head_dim=16, experts_implementation="eager",
    )  # fmt: skip
    model, tokens = transformers.DeepseekV3ForCausalLM(config), torch.arange(8).reshape(2, 4)
    with FlopCounterMode(display=False) as counter:
        model(input_ids=tokens, labels=tokens).loss.backward()
    counted = counter.get_total_flops() / tokens.numel()
    assert flop_facts(model, None) == {"flops": pytest.approx(counted, rel=0.02), "peak": 989e12}
