"""The variable-length attention kernel against the mask. `make test-gpu` runs this on the real device."""

import pytest

from tests.gpu.device import DEVICE

pytestmark = pytest.mark.train


@pytest.mark.skipif(not DEVICE.has_flash, reason="the kernel needs compute capability 8.0")
def test_variable_length_attention_gives_the_losses_and_gradients_of_the_mask(on_device):
    def check(torch, _dist, simulated):
        from ciuic.trainer.modeling.tuning import compiled
        from ciuic.trainer.modeling.varlen import use_varlen
        from tests.gpu.varlen_cases import MODELS, assert_equal, batch_of, engine_of

        device = torch.device("cuda")
        batch = batch_of([12, 3, 11], [9, 2, 7], [25]).to(device)
        for name in MODELS:
            engine = engine_of(name, device)
            masked = engine.results([batch, batch.inputs])
            use_varlen(engine.module, device)
            assert engine.module.config._attn_implementation == "varlen", name
            assert_equal(engine.results([batch, batch.inputs]), masked, name)
            if name == "grouped keys":
                torch.cuda.set_sync_debug_mode("error")
                engine.losses(batch).sum().backward()
                torch.cuda.set_sync_debug_mode("default")
                compiled(engine.module, wanted=not simulated)
                assert_equal(engine.results([batch, batch.inputs]), masked, "compiled")

    on_device(check, DEVICE.simulated)


def test_the_mask_stays_where_the_kernel_does_not_apply(on_device):
    def check(torch, _dist, simulated):
        from ciuic.trainer.modeling.varlen import use_varlen
        from tests.gpu.varlen_cases import Engine, Memory

        def keeps_mask(family="llama", dtype=torch.float16, device="cuda", **settings):
            model = Engine(family, settings, 0.0, Memory(), device).module.to(dtype)
            use_varlen(model, torch.device(device))
            return model.config._attn_implementation != "varlen"

        assert keeps_mask(device="cpu")
        assert keeps_mask(dtype=torch.float32)
        assert keeps_mask(attention_dropout=0.1)
        assert keeps_mask(is_causal=False)
        assert keeps_mask(head_dim=12)
        assert keeps_mask(head_dim=264)
        assert keeps_mask("deepseek_v32")
        if simulated:
            assert not keeps_mask()
            torch.cuda.get_device_capability = lambda: (7, 5)
            assert keeps_mask()

    on_device(check, DEVICE.simulated)
