"""Loops with `keep` and state that it was not given. An epoch has six steps, and every fourth step is saved."""

import collections
import contextlib
import copy
import itertools
import math
import queue
import random
import threading
import weakref
from pathlib import Path

import shapes
import torch

import ciuic_progress


class Noisy(list):
    def __getitem__(self, index):
        return super().__getitem__(index) + torch.rand(6)


def endless(loader):
    return itertools.chain.from_iterable(itertools.repeat(loader))


def train(model, optimizer=torch.optim.Adam, *, forgets="", every=1, read=endless, set_up=bool, **options):
    optimizer = optimizer(model.parameters(), lr=0.01 if shapes.is_edited() else 0.02)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 5, 0.5)
    rows = shapes.rows(24) if read is endless else Noisy(shapes.rows(24))
    loader = torch.utils.data.DataLoader(
        shapes.Augmented(24) if options else rows, 4, shuffle=True, **options
    )
    objects = {"model": model, "optimizer": optimizer, "schedule": schedule, "loader": loader}
    objects.pop(forgets, None)
    loop = ciuic_progress.keep(folder=shapes.name(), save_steps=4, **objects)
    set_up()
    batches = read(loader)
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


def workers():
    return train(shapes.network(), num_workers=2)


def persistent_workers():
    return train(shapes.network(), num_workers=2, persistent_workers=True)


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


def set_up_after_keep():
    class Warming(torch.nn.Module):
        def forward(self, inputs):
            self.calls += 1
            return self.scale(inputs)

    def set_up():
        layer.calls, layer.scale = 0, lambda inputs: inputs * layer.calls / 16

    return train(shapes.network().append(layer := Warming()), set_up=set_up)


def local_state():
    model, critic, losses = shapes.network(), shapes.network(), []
    teacher = torch.nn.Linear(600, 600).requires_grad_(False)
    optimizer, second = torch.optim.Adam(model.parameters()), torch.optim.Adam(critic.parameters())
    loop, rows = (
        ciuic_progress.keep(folder=shapes.name(), save_steps=4, model=model, it=optimizer),
        shapes.rows(4),
    )
    average, means = copy.deepcopy(model), {key: it.clone() for key, it in model.state_dict().items()}
    for step in loop.steps(16):
        shapes.reach(step)
        (loss := shapes.error(model(rows) * critic(rows) + teacher.bias[0], rows)).backward()
        losses.append(loss.detach()[None])
        for each in (optimizer, second):
            each.step()
            each.zero_grad()
        for (key, new), old in zip(model.state_dict().items(), average.parameters(), strict=True):
            old.data.lerp_(new, 0.1)
            means[key] = (means[key] + new) / 2
    return [shapes.sums(it) for it in (model.parameters(), average.parameters(), means.values())]


def carried_values():
    class Mean:
        count = 0

    def draw():
        return torch.randn(4, 6)

    model, best, lowest, losses, mean = shapes.network(), None, math.inf, [], Mean()
    optimizer, batch, scratch = torch.optim.Adam(model.parameters()), draw(), None
    unused = weakref.ref(freed := torch.nn.Linear(1, 1))
    loop = ciuic_progress.keep(folder=shapes.name(), save_steps=4, model=model, optimizer=optimizer)
    for step in loop.steps(16):
        shapes.reach(step)
        loss, batch = shapes.error(model(batch), batch), draw()
        loss.backward()
        optimizer.step()
        scratch = (it.grad for it in model.parameters()), threading.Lock()
        losses.append([loss.item(), shapes.sums(scratch[0])])  # the gradients are never cleared
        mean.count, freed = mean.count + 1, None
        assert unused() is freed, "a variable's old value is still in memory"
        if step < 5 and losses[-1][0] < lowest:
            best, lowest = copy.deepcopy(model), losses[-1][0]
    return [shapes.sums(best.parameters()), lowest, losses, mean.count]


def accelerated():
    import accelerate

    accelerator = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=5)
    model, rows = shapes.network(), shapes.rows(4)
    model, optimizer = accelerator.prepare(model, torch.optim.Adam(model.parameters()))
    loop = ciuic_progress.keep(folder=shapes.name(), save_steps=4, model=model, optimizer=optimizer)
    for step in loop.steps(16):
        shapes.reach(step)
        with accelerator.accumulate(model):
            accelerator.backward(shapes.error(model(rows), rows))
            optimizer.step()
            optimizer.zero_grad()
    return shapes.sums(model.parameters())


def phases():
    model, rows = shapes.network(), shapes.rows(4)
    optimizer = torch.optim.Adam(model.parameters())
    loop = ciuic_progress.keep(folder=shapes.name(), save_steps=4, model=model, optimizer=optimizer)
    for total in (2, 5, 8, 16):
        average = copy.deepcopy(model)
        for step in loop.steps(total):
            shapes.reach(step)
            shapes.error(model(rows), rows).backward()
            optimizer.step()
            optimizer.zero_grad()
            average[0].weight.data.lerp_(model[0].weight.data, 0.1)
        optimizer.param_groups[0]["lr"] *= 0.5
        model[3].reset_parameters()
    return [shapes.sums(model.parameters()), shapes.sums(average.parameters())]


def simple(steps, clears=lambda _: True, model=None, **others):
    """`steps` gets the loop, and gives each step with its batch."""
    model = model or shapes.network()
    optimizer = torch.optim.Adam(model.parameters())
    loop = ciuic_progress.keep(folder=shapes.name(), save_steps=4, model=model, optimizer=optimizer, **others)
    for step, batch in steps(loop):
        shapes.reach(step)
        if clears(step):
            optimizer.zero_grad()
        shapes.error(model(batch), batch).backward()
        optimizer.step()
    return shapes.sums(model.parameters())


def shuffled():
    return torch.utils.data.DataLoader(
        shapes.rows(12), 4, shuffle=True, generator=torch.Generator().manual_seed(3)
    )


def pass_in_each_step():
    def steps(loop):
        for step in loop.steps(16):
            yield step, torch.cat([*loader, *second])[:20] * torch.arange(20)[:, None] / 20

    loader, second = shuffled(), shuffled()
    return simple(steps, loader=loader, second=second)


def phase_for_each_epoch():
    def steps(loop):
        for total in range(3, 19, 3):
            yield from zip(loop.steps(total), loader, strict=False)

    return simple(steps, loader=(loader := shuffled()))


def loader_of_an_earlier_training():
    def steps(loop):
        for step in loop.steps(16):
            yield step, loop.batch()

    ciuic_progress.keep(folder=f"{shapes.name()}-first", loader=(loader := shuffled()))
    return simple(steps, loader=loader)


def after_each_phase(work=lambda model, _total: None, first=lambda _: 0):
    def steps(loop):
        for total in range(first(loop) + 3, 19, 3):
            for step in loop.steps(total):
                yield step, loop.batch()
            work(model, total)
            if total == 6:
                sampler.weights = model[0].weight.detach()[:, 0].double().square()

    sampler, model = torch.utils.data.WeightedRandomSampler([1] * 12, 12), shapes.network()
    return simple(steps, model=model, loader=torch.utils.data.DataLoader(shapes.rows(12), 4, sampler=sampler))


def saves_after_each_phase():
    result = after_each_phase(lambda model, total: torch.save(model[0].bias, f"bias-{total}.pt"))
    return [result, shapes.sums(map(torch.load, sorted(Path().glob("bias-*.pt"))))]


def writes_after_each_phase():
    return after_each_phase(lambda model, _: Path("bias.txt").write_text(str(model[0].bias)))


def skipped_phases():
    return after_each_phase(first=lambda loop: loop.step // 3 * 3)


def open_file():
    Path("numbers").write_text("\n".join(map(str, range(20))))

    def steps(loop):
        with Path("numbers").open() as file:
            for step in loop.steps(16):
                yield step, shapes.rows(4) * int(file.readline())

    return simple(steps)


def rare_clearing():
    return simple(
        lambda loop: ((step, shapes.rows(4)) for step in loop.steps(16)), lambda step: step in {7, 8}
    )


def second_optimizer():
    model, critic, rows = shapes.network(), shapes.network(), shapes.rows(4)
    optimizer, second = torch.optim.Adam(model.parameters()), torch.optim.Adam(critic.parameters())
    loop = ciuic_progress.keep(folder=shapes.name(), save_steps=4, model=model, optimizer=optimizer)
    for step in loop.steps(16):
        shapes.reach(step)
        shapes.error(model(rows) * critic(rows), rows).backward()
        for each in (optimizer, second)[: 1 + (step % 7 == 6)]:
            each.step()
            each.zero_grad()
    return shapes.sums(model.parameters())


def phase_with_break():
    def steps(loop):
        for step in loop.steps(16):
            if step == 3:
                break
            yield step, shapes.rows(4)
        assert loop.step < 16
        for step in loop.steps(16):
            yield step, shapes.rows(8)

    return simple(steps)


def retried_phase():
    def steps(loop):
        nonlocal tries
        while loop.step < 16:
            with contextlib.suppress(MemoryError):
                for step in loop.steps(16):
                    if step == 3 and (tries := tries + 1) == 1:
                        raise MemoryError
                    yield step, shapes.rows(4)

    tries = 0
    return simple(steps)


def relative_total():
    return simple(lambda loop: ((step, shapes.rows(4)) for step in loop.steps(loop.step + 16)))


def own_iterator(make):
    def steps(loop):
        batches = make(loop)
        for step in loop.steps(16):
            yield step, next(batches)

    return simple(steps)


def in_order(start=0):
    while True:
        yield from shapes.rows(28).split(4)[start % 7 :]
        start = 0


def iterator_without_state():
    def draw(size):
        while True:
            first = random.randrange(2)
            yield shapes.rows(8)[first : first + size]

    random.seed(1)
    return own_iterator(lambda _: draw(4))


def iterator_class():
    class Batches:
        taken = 0

        def __iter__(self):
            return self

        def __next__(self):
            self.taken += 1
            return shapes.rows(4) * self.taken

    return own_iterator(lambda _: Batches())


def positioned_iterator():
    return own_iterator(lambda loop: in_order(loop.step))


def restarted_iterator():
    return own_iterator(lambda _: in_order())


def zipped_iterator():
    return simple(lambda loop: (yield from zip(loop.steps(16), in_order(), strict=False)))


def cycled_loader():
    return train(shapes.network(), read=itertools.cycle)


def forgotten_loader():
    return train(shapes.network(), forgets="loader")


def forgotten_schedule():
    return train(shapes.network(), forgets="schedule")


def ahead(batches, count):
    """It reads at once, before the first step."""
    held = collections.deque(itertools.islice(batches := iter(batches), count))

    def rest():
        for batch in batches:
            held.append(batch)
            yield held.popleft()
        yield from held

    return rest()


def ahead_in_each_epoch():
    def read(loader):
        while True:
            yield from ahead(loader, 4)

    return train(shapes.network(), read=read)


def ahead_across_epochs():
    def read(loader):
        next(iter(loader))
        return ahead(endless(loader), 4)

    return train(shapes.network(), read=read)


def ahead_in_a_thread():
    def read(loader):
        held = queue.Queue(2)
        threading.Thread(target=lambda: any(map(held.put, endless(loader))), daemon=True).start()
        yield from iter(held.get, None)

    return train(shapes.network(), read=read)


def late_layer():
    class Growing(torch.nn.Sequential):
        calls = 0

        def forward(self, inputs):
            self.calls += 1
            if self.calls == 3:
                self.append(torch.nn.Linear(1, 1))
            return super().forward(inputs)

    return train(Growing(*shapes.network()))


def broken_optimizer():
    return train(shapes.network(), type("Broken", (torch.optim.Adam,), {"load_state_dict": lambda *_: None}))


def broken_weights():
    model = shapes.network()
    model.register_load_state_dict_post_hook(lambda *_: model[3].reset_parameters())
    return train(model)


def new_settings():
    return plain()[1]


shapes.main(globals())
