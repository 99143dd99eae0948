"""Loops with `keep` and state that it was not given. An epoch has six steps, and every fourth step is saved."""

import itertools

import shapes
import torch

import ciuic_progress


def train(model, optimizer=torch.optim.Adam, *, keeps_loader=True, every=1):
    optimizer = optimizer(model.parameters(), lr=0.01 if shapes.is_edited() else 0.02)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 5, 0.5)
    loader = torch.utils.data.DataLoader(shapes.rows(24), batch_size=4, shuffle=True)
    objects = {"model": model, "optimizer": optimizer, "schedule": schedule}
    loop = ciuic_progress.keep(
        folder=shapes.name(), save_steps=4, **objects, **({"loader": loader} if keeps_loader else {})
    )
    batches = itertools.chain.from_iterable(itertools.repeat(loader))
    for step in loop.steps(16):
        batch = next(batches)
        shapes.reach(step)
        if step == 3:
            model[1].eval()
        (loss := shapes.error(model(batch), batch)).backward()
        if (step + 1) % every == 0:
            optimizer.step()
            optimizer.zero_grad()
        schedule.step()
        loop.report(loss)
    return [shapes.sums(model.parameters()), optimizer.param_groups[0]["lr"]]


def plain():
    return train(shapes.network())


def accumulation():
    return train(shapes.network(), every=7)


def outside_state_dict():
    class Centering(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.register_buffer("total", torch.zeros(1), persistent=False)
            self.calls = 0

        def forward(self, inputs):
            self.total, self.calls = self.total + inputs.detach().mean(), self.calls + 1
            return inputs - self.total / self.calls

    return train(shapes.network().append(Centering()))


def forgotten_loader():
    return train(shapes.network(), keeps_loader=False)


def broken_optimizer():
    return train(shapes.network(), type("Broken", (torch.optim.Adam,), {"load_state_dict": lambda *_: None}))


def broken_weights():
    model = shapes.network()
    model.register_load_state_dict_post_hook(lambda *_: model[3].reset_parameters())
    return train(model)


def new_settings():
    return plain()[1]


shapes.main(globals())
