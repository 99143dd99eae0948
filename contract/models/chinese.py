"""Messages about published models, in Chinese. Data only."""

from collections.abc import Mapping
from types import MappingProxyType

MODELS: Mapping[str, str] = MappingProxyType(
    {
        # the hub
        "{name} is neither a folder nor a hub name of the form owner/model": "{name} 既不是目录，也不是 owner/model 形式的 Hub 模型名",
        "the weights of {name} cannot be downloaded: {why}": "无法下载 {name} 的权重：{why}",
        "{name} is not a local folder and cannot be fetched from the hub: {why}": "{name} 不是本地目录，也无法从 Hub 获取：{why}",
        "not found or access denied; check the name and revision, and set HF_TOKEN for a gated or private model": "模型不存在或无权访问；请检查名称和版本，受限或私有模型需要设置 HF_TOKEN",
        "HF_HOME sets the location of the cache": "可用 HF_HOME 指定缓存位置",
        "HF_HUB_OFFLINE is set and the files are not in the cache": "已设置 HF_HUB_OFFLINE，而缓存中没有这些文件",
        "the hub is unreachable ({why}); set HF_ENDPOINT to a mirror, or name a downloaded folder": "连不上 Hub（{why}）；请把 HF_ENDPOINT 设为镜像站，或指定已下载的目录",
        # files
        "it does not hold a JSON object": "内容不是 JSON 对象",
        "{name} lists no weight files": "{name} 没有列出任何权重文件",
        "{path} is missing; download the model again": "缺少 {path}；请重新下载模型",
        "{path} is only a Git LFS pointer; run `git lfs pull` in its folder": "{path} 只是 Git LFS 指针文件；请在该目录运行 `git lfs pull`",
        "{path} has no *.safetensors files and no pytorch_model*.bin files": "{path} 中既没有 *.safetensors，也没有 pytorch_model*.bin",
        # config.json
        "{path} describes a {kind} model, and the built-in trainer supports {known}; run your own training script with [job] command (docs/en/training.md)": "{path} 描述的是 {kind} 模型，内置训练器只支持 {known}；请用 [job] command 运行自己的训练脚本（docs/zh/training.md）",
        "{key} is {value}; it must be a positive integer": "{key} 现为 {value}；应为正整数",
        "num_attention_heads ({heads}) is not a multiple of num_key_value_heads ({shared})": "num_attention_heads（{heads}）不是 num_key_value_heads（{shared}）的整数倍",
        "pad_token_id ({number}) is outside the vocabulary of {size} tokens": "pad_token_id（{number}）超出了词表范围（{size} 个 token）",
        "the shape of a {family} model comes from a config.json: set hf_config or init_from": "{family} 模型的结构来自 config.json：请设置 hf_config 或 init_from",
        "a {family} model has no experts or latent attention; leave the key out": "{family} 模型没有专家和潜在注意力；请去掉这个键",
        "warning: model.balance_loss_weight is 0, so nothing balances the experts of DeepSeek-V2": "警告：model.balance_loss_weight 为 0，DeepSeek-V2 的专家将没有任何负载均衡",
        "warning: config.json: {key} = {value} is not applied; the recipe decides this with {setting}": "警告：config.json 中的 {key} = {value} 不生效；这一项由配置中的 {setting} 决定",
        "warning: config.json: {key} = {value} is not supported; the model trains as with {used}": "警告：不支持 config.json 中的 {key} = {value}；将按 {used} 训练",
        # data
        "{path} was made with another tokenizer than the model's ({how}); prepare it again with --tokenizer {model}": "{path} 所用的分词器与模型的不同（{how}）；请用 --tokenizer {model} 重新准备数据",
        "id {number} is {ours} in the data and {theirs} in the model": "id {number} 在数据中是 {ours}，在模型中是 {theirs}",
        "it has {ours} tokens and the model's has {theirs}": "数据的词表有 {ours} 个 token，模型的有 {theirs} 个",
        "their merge rules differ": "两者的合并规则不同",
        "the data uses a built-in tokenizer": "数据用的是内置分词器",
        "a tokenizer file in {data} or {model} is unreadable: {why}": "无法读取 {data} 或 {model} 中的分词器文件：{why}",
        "{path} has a vocabulary of {used} tokens, but the model's vocab_size is {rows}": "{path} 的词表有 {used} 个 token，而模型的 vocab_size 只有 {rows}",
        "{length} exceeds the model's max_position_embeddings of {longest}": "{length} 超过了模型的 max_position_embeddings（{longest}）",
        "warning: no tokenizer.json can be read in {place}, so the data's tokenizer was not compared with the model's": "警告：读不到 {place} 中的 tokenizer.json，未能核对数据与模型的分词器是否一致",
    }
)
