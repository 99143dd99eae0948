"""A DeepSpeed pipeline of two stages. It resumes by itself from the engine's `latest` tag."""

import deepspeed
import torch
from deepspeed.pipe import PipelineModule


def batches():
    while True:
        inputs = torch.randn(8, 8)
        yield inputs, inputs.sum(1, keepdim=True)


deepspeed.init_distributed("gloo")
layers = [torch.nn.Linear(8, 16), torch.nn.Tanh(), torch.nn.Linear(16, 16), torch.nn.Linear(16, 1)]
model = PipelineModule(layers, num_stages=2, loss_fn=torch.nn.MSELoss(), partition_method="uniform")
engine, *_ = deepspeed.initialize(
    model=model,
    optimizer=torch.optim.AdamW(model.parameters(), lr=0.01),
    config={"train_micro_batch_size_per_gpu": 8, "gradient_accumulation_steps": 4},
)
engine.load_checkpoint("out")
data = batches()

while engine.global_steps < 100_000:
    engine.train_batch(data)
    if engine.global_steps % 15 == 0:
        engine.eval_batch(data)
    if engine.global_steps % 10 == 0:
        engine.save_checkpoint("out")
