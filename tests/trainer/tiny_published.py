"""Tiny tokenizers and models in Hugging Face format, made offline."""

import json
from pathlib import Path

VOCAB_SIZE = 320  # rows of the embedding; as in published models, the tokenizer has a few tokens less
PAD, START, END = "<|endoftext|>", "<|im_start|>", "<|im_end|>"  # ids 0, 1, 2
TEMPLATE = (
    "{% for turn in messages %}<|im_start|>{{ turn.role }}\n{{ turn.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
TEXT = "system\nuser\nassistant\nWhat is the capital of the country? The answer is in the other room, hello world."
_COMMON = {
    "vocab_size": VOCAB_SIZE,
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "max_position_embeddings": 512,
    "pad_token_id": 0,
    "bos_token_id": 1,
    "eos_token_id": 2,
}
_DENSE = {"num_key_value_heads": 2, "head_dim": 8}
_MIXTURE = {
    "num_key_value_heads": 4,
    "moe_intermediate_size": 16,
    "first_k_dense_replace": 1,
    "q_lora_rank": 16,
    "kv_lora_rank": 16,
    "qk_nope_head_dim": 8,
    "qk_rope_head_dim": 8,
    "v_head_dim": 8,
    "n_routed_experts": 4,
    "n_shared_experts": 1,
    "num_experts_per_tok": 2,
    "routed_scaling_factor": 1.0,
    "n_group": 1,
    "topk_group": 1,
}


def tokenizer_folder(path, *, text=TEXT, template=TEMPLATE):
    """Write a byte-level BPE of at most 300 tokens, trained on `text`. Imports neither torch nor transformers."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

    path = Path(path)
    path.mkdir(parents=True, exist_ok=True)
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=300,
        special_tokens=[PAD, START, END],
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    tokenizer.train_from_iterator([text], trainer)
    tokenizer.save(str(path / "tokenizer.json"))
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": END, "pad_token": PAD}
    settings |= {"chat_template": template} if template else {}
    (path / "tokenizer_config.json").write_text(json.dumps(settings))
    return path


def model_settings(model_type="llama", **config):
    """The content of a tiny config.json."""
    shape = _MIXTURE if model_type.startswith("deepseek") else _DENSE
    return {"model_type": model_type, **_COMMON, **shape, **config}


def model_folder(path, model_type="llama", **config):
    """Write a model with seeded random weights and the tokenizer above. `config` overrides keys of config.json."""
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM

    with torch.random.fork_rng(devices=[]), torch.no_grad():
        torch.manual_seed(0)
        model = AutoModelForCausalLM.from_config(AutoConfig.for_model(**model_settings(model_type, **config)))
        for parameter in model.parameters():
            if (
                parameter.dim() == 1
            ):  # norms and biases start as constants, which would hide a failure to load them
                parameter.add_(torch.randn_like(parameter), alpha=0.05)
    model.save_pretrained(path)
    return tokenizer_folder(path)
