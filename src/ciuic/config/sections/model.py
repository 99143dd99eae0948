"""[model]: the model architecture. The defaults are the small model of the demo."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Literal

from pydantic import Field

from ciuic.config.models.folder import CONFIG
from ciuic.config.models.settings import DENSE_FAMILIES
from ciuic.config.sections.base import Section
from ciuic.messages import Message
from ciuic.system.errors import located

# Shapes by name; keys that a recipe sets beside the name count. tiny: the defaults. 100m: ours, with a vocabulary of
# 32k about 100 million parameters. v2-lite: arXiv:2405.04434, appendix B. v3: arXiv:2412.19437, 4.2. v3.2: the same
# with the indexers of arXiv:2512.02556.
PRESETS: dict[str, Mapping[str, Any]] = {
    "tiny": {},
    "100m": {
        "hidden_size": 512,
        "intermediate_size": 1536,
        "moe_intermediate_size": 256,
        "layers": 9,
        "attention_heads": 8,
        "q_lora_rank": 192,
        "kv_lora_rank": 128,
        "qk_nope_head_dim": 64,
        "qk_rope_head_dim": 32,
        "v_head_dim": 64,
        "routed_experts": 16,
        "experts_per_token": 4,
    },
    "v2-lite": {
        "family": "deepseek_v2",
        "vocab_size": 102400,
        "hidden_size": 2048,
        "intermediate_size": 10944,
        "moe_intermediate_size": 1408,
        "layers": 27,
        "attention_heads": 16,
        "q_lora_rank": 0,
        "kv_lora_rank": 512,
        "qk_nope_head_dim": 128,
        "qk_rope_head_dim": 64,
        "v_head_dim": 128,
        "routed_experts": 64,
        "shared_experts": 2,
        "experts_per_token": 6,
        "balance_loss_weight": 0.001,
        "initializer_range": 0.006,
    },
    "v3": {
        "vocab_size": 129280,
        "hidden_size": 7168,
        "intermediate_size": 18432,
        "moe_intermediate_size": 2048,
        "layers": 61,
        "dense_layers": 3,
        "attention_heads": 128,
        "q_lora_rank": 1536,
        "kv_lora_rank": 512,
        "qk_nope_head_dim": 128,
        "qk_rope_head_dim": 64,
        "v_head_dim": 128,
        "routed_experts": 256,
        "experts_per_token": 8,
        "expert_groups": 8,
        "groups_per_token": 4,
        "routed_scaling_factor": 2.5,
        "balance_loss_weight": 0.0001,
        "initializer_range": 0.006,
    },
}
PRESETS["v3.2"] = {
    **PRESETS["v3"],
    "family": "deepseek_v32",
    "index_topk": 2048,
    "index_heads": 64,
    "index_head_dim": 128,
}
_INDEXED = ("index_topk", "index_heads", "index_head_dim", "indexer_loss_weight")  # of V3.2 alone
_NOT_IN_DENSE = (
    "moe_intermediate_size", "q_lora_rank", "kv_lora_rank", "qk_nope_head_dim", "qk_rope_head_dim", "v_head_dim",
    "routed_experts", "shared_experts", "experts_per_token", "expert_groups", "groups_per_token",
    "routed_scaling_factor", "balance_loss_weight",
)  # fmt: skip


class Model(Section):
    """Architecture and initialization. After a change, older checkpoints load only if [checkpoint] model_change allows it."""

    preset: Literal["", "tiny", "100m", "v2-lite", "v3", "v3.2"] = ""
    """A named architecture: tiny (the defaults), 100m, or the published v2-lite (16B), v3 and v3.2 (671B). Other
    keys override it."""
    hf_config: str = ""
    """A config.json in Hugging Face format (the file, its folder or a hub name) that describes the model; the weights
    start random. Read once, as init_from is."""
    family: Literal[
        "deepseek_v3", "deepseek_v2", "deepseek_v32", "deepseek_v4", "llama", "qwen2", "qwen3"
    ] = "deepseek_v3"
    """V3 has sigmoid routing with a load-balancing bias; V2 has softmax routing with a balance loss. V3.2 adds sparse
    attention: each token attends to the index_topk earlier tokens that an indexer selects. V4 and the dense families
    (llama, qwen2, qwen3) take their architecture from a config.json (hf_config or init_from)."""
    init_from: str = ""
    """The model to start from: a folder in Hugging Face format, or a hub name (owner/model or owner/model@revision,
    after `modelscope:` for ModelScope) that `submit` downloads. Its config.json sets the architecture.
    Not read again on resume."""

    vocab_size: int = Field(default=0, ge=0)
    """Rows of the embedding. 0 takes the vocabulary of the prepared data; set it to leave room for later tokens."""
    hidden_size: int = Field(default=128, ge=8)
    """Width of the residual stream."""
    intermediate_size: int = Field(default=384, ge=8)
    """Width of the dense layers' feed-forward part; about 3 times hidden_size."""
    moe_intermediate_size: int = Field(default=64, ge=8)
    """Width of one expert's feed-forward network."""
    layers: int = Field(default=3, ge=1)
    """Number of decoder layers."""
    dense_layers: int = Field(default=1, ge=0)
    """Number of initial layers without experts (DeepSeek-V3: 3 of 61); routing is unstable near the input."""
    attention_heads: int = Field(default=4, ge=1)
    """Heads of the latent attention; every head has its own keys and values."""
    q_lora_rank: int = Field(default=48, ge=0)
    """Rank of the compressed queries. 0 leaves queries uncompressed (DeepSeek-V2-Lite)."""
    kv_lora_rank: int = Field(default=32, ge=1)
    """Rank of the compressed keys and values."""
    qk_nope_head_dim: int = Field(default=16, ge=1)
    """Query and key dimensions per head without rotary position embedding."""
    qk_rope_head_dim: int = Field(default=16, ge=2, multiple_of=2)
    """Query and key dimensions per head with rotary position embedding; must be even."""
    v_head_dim: int = Field(default=32, ge=1)
    """Value dimensions per head."""
    routed_experts: int = Field(default=8, ge=2)
    """Routed experts per MoE layer."""
    shared_experts: int = Field(default=1, ge=1)
    """Shared experts, which process every token."""
    experts_per_token: int = Field(default=2, ge=1)
    """Experts that the router chooses for each token."""
    expert_groups: int = Field(default=1, ge=1)
    """Number of expert groups (on a cluster: one per node)."""
    groups_per_token: int = Field(default=1, ge=1)
    """Groups from which a token's experts may come; limits the traffic between nodes."""
    routed_scaling_factor: float = Field(default=1.0, gt=0)
    """Factor on the routed experts' output (DeepSeek-V3: 2.5); keeps it in proportion to the shared expert."""
    router_bias_speed: float = Field(default=0.001, ge=0)
    """Update rate of the router bias for auxiliary-loss-free load balancing (DeepSeek-V3: 0.001, and 0 for the last
    3 % of its tokens); 0 freezes the bias, and is the default with init_from. V2 has no such bias."""
    balance_loss_weight: float = Field(default=0.0, ge=0)
    """Weight of the sequence-wise balance loss (DeepSeek-V3: 0.0001); 0 disables it. For V2 it is the only load
    balancing, and defaults to aux_loss_alpha in config.json."""
    mtp_loss_weight: float = Field(default=0.0, ge=0)
    """Weight of the multi-token prediction loss (DeepSeek-V3: 0.3, and 0.1 for its last third); 0 omits the MTP
    layer. The layer can also serve for speculative decoding."""
    index_topk: int = Field(default=2048, ge=1)
    """Tokens that each token attends to in V3.2's sparse attention. At sequence_length or above, attention is
    dense."""
    index_heads: int = Field(default=4, ge=1)
    """Heads of V3.2's indexer."""
    index_head_dim: int = Field(default=32, ge=2)
    """Head dimension of V3.2's indexer, including qk_rope_head_dim rotary dimensions."""
    indexer_loss_weight: float = Field(default=1.0, gt=0)
    """Weight of the loss that trains V3.2's indexers to match the attention. It scales only the indexers' gradient."""
    compile_layers: bool = False
    """Apply torch.compile to each decoder layer, which is faster on GPUs. The first step on a node takes minutes
    (cached in TORCHINDUCTOR_CACHE_DIR); needs a C++ compiler on the node."""
    initializer_range: float = Field(default=0.02, gt=0)
    """Standard deviation of the initial weights. Small models learn faster with 0.02, V3 itself uses 0.006."""

    @property
    def dense(self) -> bool:
        """Whether the family has neither experts nor latent attention."""
        return self.family in DENSE_FAMILIES

    @property
    def config_file(self) -> Path | None:
        """The config.json that `hf_config` or `init_from` names, if either is set."""
        if self.hf_config:
            return Path(self.hf_config)
        return Path(self.init_from) / CONFIG if self.init_from else None

    def contradictions(self) -> list[str]:
        """Problems between keys of this section."""
        found: list[str] = []
        if self.dense_layers > self.layers:
            found.append(
                located(
                    "dense_layers",
                    Message("models.too_many_dense_layers", dense=self.dense_layers, layers=self.layers),
                )
            )
        if self.mtp_loss_weight and self.family != "deepseek_v3":
            found.append(located("mtp_loss_weight", Message("models.mtp_needs_v3")))
        if self.family == "deepseek_v4" and not (self.hf_config or self.init_from):
            found.append(located("family", Message("models.config_required", family=self.family)))
        found += self._of_indexers() + self._of_dense_families()
        if self.routed_experts % self.expert_groups:
            found.append(
                located(
                    "expert_groups",
                    Message("models.expert_groups", experts=self.routed_experts, groups=self.expert_groups),
                )
            )
        if self.groups_per_token > self.expert_groups:
            found.append(
                located(
                    "groups_per_token",
                    Message(
                        "models.groups_per_token", wanted=self.groups_per_token, groups=self.expert_groups
                    ),
                )
            )
        reachable = self.routed_experts // self.expert_groups * min(self.groups_per_token, self.expert_groups)
        if self.experts_per_token > reachable:
            found.append(
                located(
                    "experts_per_token",
                    Message("models.experts_per_token", wanted=self.experts_per_token, reachable=reachable),
                )
            )
        return found

    def changed(self, keys: Iterable[str]) -> list[str]:
        """Which of these keys are not at their defaults: a run's own copy has all keys set."""
        defaults = {name: field.default for name, field in type(self).model_fields.items()}
        return [key for key in keys if getattr(self, key) != defaults[key]]

    def _of_dense_families(self) -> list[str]:
        if not self.dense:
            return []
        if self.config_file is None:
            return [located("family", Message("models.config_required", family=self.family))]
        given = self.changed([*_NOT_IN_DENSE, *(["router_bias_speed"] if self.router_bias_speed else [])])
        return [located(key, Message("models.not_in_dense", family=self.family)) for key in given]

    def _of_indexers(self) -> list[str]:
        if self.family != "deepseek_v32":
            given = self.changed(_INDEXED)
            return [located(given[0], Message("models.indexers_need_v32"))] if given else []
        found: list[str] = []
        if not self.q_lora_rank:
            found.append(located("q_lora_rank", Message("models.indexers_need_queries")))
        if self.index_head_dim < self.qk_rope_head_dim:
            found.append(
                located(
                    "index_head_dim",
                    Message("models.index_head_dim", size=self.index_head_dim, rotary=self.qk_rope_head_dim),
                )
            )
        if self.compile_layers:
            found.append(located("compile_layers", Message("models.sparse_compile")))
        return found
