"""What is read of a training's arguments and data."""

import json
import random
import time
import uuid
from argparse import Namespace

import pytest

from ciuic_hook.adapters.common.identity import of_lightning, of_loop, of_trainer
from ciuic_hook.resume.recognition import differences

torch = pytest.importorskip("torch")
data = torch.utils.data
pytestmark = pytest.mark.train


@pytest.fixture(autouse=True)
def _run(monkeypatch, tmp_path):
    monkeypatch.setenv("CIUIC_RUN_DIR", str(tmp_path))
    monkeypatch.setenv("CIUIC_ATTEMPT", "1")


class Stored(data.Dataset):
    def __init__(self, rows):
        self.rows, self.read, self.opened = rows, [], time.monotonic()

    def __getitem__(self, index):
        pytest.fail("the program's code ran")


def arrow(values):
    return pytest.importorskip("datasets").Dataset.from_dict({"ids": [[1, item] for item in values]})


KINDS = {
    "list": lambda values: [{"x": torch.tensor([item]), "handle": object()} for item in values],
    "tensors": lambda values: data.TensorDataset(torch.tensor(values)),
    "array": lambda values: Stored(torch.tensor([values, values]).numpy().T),
    "files": lambda values: Stored([(f"/{uuid.uuid4()}/{item}.png", 0) for item in values]),
    "subset": lambda values: data.Subset(Stored(range(200)), values),
    "joined": lambda values: data.ConcatDataset([data.Subset(range(200), values)] * 2),
    "frame": lambda values: Stored(pytest.importorskip("pandas").DataFrame({"a": values, "b": "text"})),
    "arrow": arrow,
    "indices": lambda values: arrow(range(200)).select(values),
}


def identify(rows, **objects):
    return of_loop({"loader": data.DataLoader(rows), **objects}, "/out", 1)


@pytest.mark.parametrize("kind", KINDS)
def test_equal_repaired_and_reordered_data(kind):
    values = list(range(100, 0, -1))
    first, *others = (identify(KINDS[kind](it)) for it in (values, values, [*values[:-1], 150], values[::-1]))
    assert [differences(first, item) for item in others] == [set(), {"<samples>"}, {"<samples>", "<data>"}]


def test_streams_and_what_a_data_set_collects_are_not_read():
    rows = Stored(iter(range(3)))
    identify(rows)
    rows.read.append(1)
    assert not identify(rows).data
    assert next(rows.rows) == 0


def test_only_settings_count_and_no_value_is_stored():
    class Model(torch.nn.LazyLinear):
        def __init__(self, options):
            super().__init__(1)
            self.options, self.t0 = options, time.monotonic()

    def model(strength):
        noise = {
            "port": random.random(),
            "run_name": uuid.uuid4().hex,
            "now": time.time(),
            "at": time.time_ns(),
        }
        return Model(Namespace(strength=strength, parts=random.sample("abcdef", 6), mode="private", **noise))

    first, same, other = (identify(["private"], model=model(item)) for item in (1, 1, 2))
    assert (differences(first, same), differences(first, other)) == (set(), {"options.strength"})
    assert "private" not in json.dumps(first)


@pytest.mark.slow
def test_trainers_arguments(tmp_path):
    from transformers import Trainer, TrainingArguments

    def of(**settings):
        torch.manual_seed(0)
        args = TrainingArguments(tmp_path, use_cpu=True, report_to=[], **settings)
        return of_trainer(Trainer(torch.nn.Linear(1, 1), args), "/out")

    relevant = {"per_device_train_batch_size": 3, "optim": "sgd", "max_grad_norm": 3, "weight_decay": 3}
    other = of(**relevant, save_steps=3, dataloader_num_workers=1, per_device_eval_batch_size=3, run_name="x")
    assert differences(of(), other) == set(relevant)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning")  # about srun or an unused GPU
def test_a_data_module_and_hyperparameters():
    import lightning.pytorch as pl

    class Folds(pl.LightningDataModule):
        def __init__(self, k):
            super().__init__()
            self.k, self.rows = k, Stored(range(k, 50))

    def of(k):
        module, trainer = pl.LightningModule(), pl.Trainer(accelerator="cpu", logger=False)
        module.hparams.update(strength=k, log_dir=str(k))
        trainer.strategy.connect(module)
        trainer._data_connector.attach_data(module, datamodule=Folds(k))
        return of_lightning(trainer, "/out")

    assert differences(of(0), of(1)) == {"k", "strength", "<samples>", "<data>"}
