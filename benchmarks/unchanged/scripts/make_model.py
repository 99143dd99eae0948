"""Writes a one-layer Llama with a byte tokenizer to `model/`, and conversations to `data/`."""

import json
from pathlib import Path

from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

TEMPLATE = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
core = Tokenizer(models.BPE({symbol: number for number, symbol in enumerate(alphabet)}, []))
core.pre_tokenizer, core.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
tokenizer = PreTrainedTokenizerFast(
    tokenizer_object=core, bos_token="<|im_start|>", eos_token="<|im_end|>", pad_token="<|pad|>"
)
tokenizer.chat_template = TEMPLATE
tokenizer.save_pretrained("model")
settings = Path("model/tokenizer_config.json")  # with the class name that transformers 4 knows too
settings.write_text(settings.read_text().replace("TokenizersBackend", "PreTrainedTokenizerFast"))
sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
LlamaForCausalLM(LlamaConfig(vocab_size=len(tokenizer), **sizes)).save_pretrained("model")

Path("data").mkdir(exist_ok=True)
for split, count in (("train", 400), ("test", 4)):
    with Path(f"data/{split}.jsonl").open("w") as file:
        for number in range(count):
            turns = [("user", f"Double {number}."), ("assistant", str(2 * number))]
            messages = [{"role": role, "content": content} for role, content in turns]
            file.write(json.dumps({"messages": messages}) + "\n")

pairs = [
    {"instruction": f"Double {number}.", "input": "", "output": str(2 * number)} for number in range(400)
]
Path("other").mkdir(exist_ok=True)  # TRL reads all of data/
Path("other/pairs.json").write_text(json.dumps(pairs))
ranked = [{**pair, "chosen": pair["output"], "rejected": f"Not {pair['output']}."} for pair in pairs]
Path("other/ranked.json").write_text(json.dumps(ranked))
columns = {"prompt": "instruction", "chosen": "chosen", "rejected": "rejected"}
sets = {
    "pairs": {"file_name": "pairs.json"},
    "ranked": {"file_name": "ranked.json", "ranking": True, "columns": columns},
}
Path("other/dataset_info.json").write_text(json.dumps(sets))
Path("other/text.txt").write_text("".join(f"Double {number}: {2 * number}.\n" for number in range(120)))
