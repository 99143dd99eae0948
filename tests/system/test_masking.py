"""Credentials leave a program's output, and ordinary text stays as it is."""

import json
import re
import time
from urllib.parse import quote_plus

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ciuic.config import ConfigError, load
from ciuic.formats.journal.encoding import decode
from ciuic.messages import Message, localize
from ciuic.messages.message import CATALOG, catalog
from ciuic.supervisor.core.messages.truncate import one_line
from ciuic.supervisor.report.html import el
from ciuic.system.masking import mask, mask_lines, masker, sanitize, strip_escapes
from ciuic_progress import NullPage

RANDOM = "Zq7" + "mK2x" * 8
HEX = "0f3a" * 10
UUID = "-".join(("ab12" * 2, "cd34", "ef56", "ab78", "cd90" * 3))


@pytest.mark.parametrize(
    ("template", "secret"),
    [
        ("401 for http://li:{}@host/m", "pw123"),
        ("redis://:{}@host:6379/0", "swordfish"),
        ("s3://li:{}@bucket/x", "ab/cd+" + RANDOM),
        ("Invalid token {} passed", "hf_" + RANDOM),
        ("cut short: {}", "hf_" + RANDOM[:22]),
        ("\x1b[31m{}\x1b[0m", "hf_" + RANDOM),
        ("'failed\\n{}'", "sk-" + RANDOM),
        ("Incorrect API key provided: {}.", "sk-proj-ab-c_D-" + RANDOM),
        ("id {} is unknown", "AKIA" + "AB12" * 4),
        ("aws_secret_access_key = {}", "/K" + RANDOM + "+a/b"),
        ("{{'Authorization': 'Bearer {}'}}", RANDOM),
        ("authorization: Basic {}", "bGk6cHc="),
        ("got {}", f"eyJ{RANDOM}.eyJ{RANDOM}.{RANDOM}"),
        ("url: /cgi-bin/webhook/send?key={} (Caused by", UUID),
        ("https://host/robot/send?access_token={}&timestamp=1", HEX),
        ("https://host/open-apis/bot/v2/hook/{}", UUID),
        ("https://hooks.slack.com/services/{}", "T01/B02/" + RANDOM),
        ("https://host/o?X-Amz-Expires=60&X-Amz-Signature={}", HEX),
        ("https://host/o?a=1&X-Amz-Security-Token={}&b=2", RANDOM),
        ("https://host/o?X-Goog-Signature={}", HEX),
        ("https://host/o?sv=1&amp;sig={}", RANDOM + "%3D"),
        ("connect(user=li, password={})", "letmein"),
        ("password: {}", "hunter22"),
        ("+ curl -s -u li:{} https://host/m", "letmein"),
        ("Command '['curl', '--user', 'li:{}', 'host']' failed", "letmein"),
        ("登录失败，密码：{}", "hunter22"),
        ("Namespace(hub_token='{}', lr=0.1)", "letmein"),
        ('{{"apiKey": "{}"}}', "two words"),
        ('{{\\"client_secret\\": \\"{}\\"}}', "letmein"),
        ("WANDB_API_KEY={}", HEX),
        ("MY_TOKEN={}", "abc12345"),
        ("token={}", RANDOM),
        ("key={}", UUID),
        ("x-api-key: {}", RANDOM),
        ("train.py --password {} --lr 1", "letmein"),
        ("['train.py', '--api-key', '{}']", "letmein"),
        ("错误：password={} 无效", "letmein"),
    ],
)
def test_a_credential_is_masked(template: str, secret: str) -> None:
    masked = mask(template.format(secret))
    assert masked == template.format("***")
    assert mask(masked) == masked


@pytest.mark.parametrize(
    "text",
    [
        "step 5 tokens=4096 max_tokens=100000 tokens_per_s=1234.5 token_count=12345678",
        "eos_token=</s> pad_token='<pad>' bos_token_id=128000 'unk_token': '[UNK]' hub_token=<HUB_TOKEN>",
        "{'token': 'hello', 'key': 'input_ids'} token=the token: 12345",
        f"commit {HEX} sha256={HEX} cache_key={HEX} run {UUID} GPU-{UUID}",
        "KeyError: 'model.layers.0.self_attn.q_proj.weight' key=checkpoints/step000001000/model.pt",
        "Missing key(s) in state_dict: num_key_value_heads=8 use_auth_token=True token=None",
        "    login(token=token, api_key=args.api_key, password=os.environ['PW'], secret=read())",
        "cannot read password: permission denied; set HF_TOKEN=$HF_TOKEN or token_file=/home/li/.token",
        "hf_hub_download hf_transfer task-0123456789abcdefghijklmnop sk-learn",
        f"docker://ubuntu:22.04@sha256:{HEX} ssh://git@host:22/x http://host:8080/@li tcp://10.0.0.1:29500",
        "zstd://part_1.jsonl::hf://datasets/org/corpus@main/train/x",
        "forward pass: 12.5ms passed=1000 author=li2024abc tokenizer=Qwen/Qwen2.5-7B-Instruct",
        "store->get('0') got error: key '/default_pg/0//cuda//0' timed out",
        "/lib/torch/distributed/algorithms/ddp_comm_hooks/hooks/default_hooks_for_large_models.py",
    ],
)
def test_ordinary_text_stays(text: str) -> None:
    assert mask(text) == text


def test_our_own_messages_stay() -> None:
    texts = [
        text
        for file in CATALOG.glob("*.toml")
        for entry in catalog(file.stem).values()
        for text in entry.values()
    ]
    assert [text for text in texts if mask(text) != text] == []


def test_a_private_key_is_masked_line_by_line() -> None:
    begin, end = (f"-----{word} RSA PRIVATE KEY-----" for word in ("BEGIN", "END"))
    assert mask_lines([begin, RANDOM, RANDOM + "==", end, HEX], mask) == [begin, "***", "***", end, HEX]


def test_values_of_the_environment_are_masked_in_any_spelling() -> None:
    environment = {
        "DB_PASSWORD": 'p@ss "word"',
        "LICENCE": RANDOM,
        "GIT_COMMIT": HEX,
        "TEAM": "language-models",
    }
    hide = masker(environment, exported=environment)
    assert hide(f'p%40ss%20%22word%22 p@ss \\"word\\" {RANDOM}') == "*** *** ***"
    assert hide(f"{HEX} language-models") == f"{HEX} language-models"


@pytest.mark.parametrize("padding", range(255, 300, 9))
def test_a_cut_leaves_no_part_of_a_credential(padding: int) -> None:
    url = f"http://li:{RANDOM}@host"
    assert RANDOM[:4] not in one_line(f"{'x' * padding} {url}")
    page = NullPage()
    page.exception("Error", f"{url} {'x ' * (padding + 800)}"[: padding + 830])
    page.report_save(f"{'x ' * (padding // 2 - 20)}{url}")
    assert "mK2x" not in mask(str(page.read()))


@pytest.mark.parametrize(
    "unit",
    [
        "a=",
        "key=",
        "token='",
        "key",
        "://a:",
        "?a_",
        "eyJ.",
        "sk-",
        "hf_",
        "/hooks/",
        "\x1b]",
        "\x1b[",
        "--key ",
        "-----BEGIN PRIVATE KEY-----",
        "wandb login -",
    ],
)
def test_the_work_is_linear(unit: str) -> None:
    def cost(size: int) -> float:
        began = time.thread_time()
        sanitize(unit * (size // len(unit)))
        return time.thread_time() - began

    assert cost(48_000) < 48 * cost(3000) + 0.05  # quadratic work would take 256 times as long


@settings(derandomize=True, deadline=None)
@given(
    st.lists(
        st.sampled_from(["password", "=", ":", " ", "'", "\n", "://", "@", RANDOM, "\x1b", "]", "İ", "\\"])
    )
)
def test_lines_stay_lines(parts: list[str]) -> None:
    assert sanitize("".join(parts)).count("\n") == parts.count("\n")


def test_escapes_leave_text_and_html() -> None:
    text = "\x1b[1;31mred\x1b[0m \x1b]0;title\x07\x1b]8;;http://x\x1b\\link\x1b]8;;\x1b\\\x1b(B\x9b2K\x1b[38:5:1m!"
    assert strip_escapes(text) == one_line(text) == "red link!"
    assert el("p", text, title=text) == '<p title="red link!">red link!</p>'


def test_a_stored_journal_is_masked_when_it_is_read() -> None:
    reason = Message("phrase.because", what="\x1b[31mrank 0", reason=f"http://li:{RANDOM}@host")
    line = {"seq": 1, "time": 1, "epoch": 1, "kind": "state-changed", "state": "failed", "reason": reason}
    line |= {"reason_code": reason.code, "reason_args": reason.args}
    read = decode(json.dumps(line).encode()).body.reason
    assert (read, localize(read, "zh")) == ("rank 0: http://li:***@host", "rank 0：http://li:***@host")


@pytest.mark.parametrize(
    "line",
    [
        f'[alerts.wecom]\nkey_env = "https://host/cgi-bin/webhook/send?key={UUID}"',
        f'[alerts.wecom]\nkey_env = "{UUID}"',
        f'[alerts.wecom]\nbase_url = "https://host/cgi-bin/webhook/send?key={UUID}"',
        f'[alerts.feishu]\nbase_url = "https://host/open-apis/bot/v2/hook/{UUID}"',
        f'[alerts.webhook]\nkey_env = "https://host/{UUID}"',
        f'[alerts.dingtalk]\nproxy = "http://li:{UUID}@host"',
        f'[alerts]\nwebhook = "https://host/{UUID}"',
    ],
)
def test_a_pasted_key_is_not_echoed(tmp_path, line: str) -> None:
    recipe = tmp_path / "recipe.toml"
    recipe.write_text(f'[run]\nname = "t"\nsteps = 1\n[job]\ncommand = ["true"]\n{line}\n')
    with pytest.raises(ConfigError, match=re.escape("alerts.")) as error:
        load(recipe)
    assert UUID[:8] not in str(error.value)


@pytest.mark.parametrize("value", ["left\\a\"b'right", "left'b right", "left中文\\right"])
@pytest.mark.parametrize("show", [repr, json.dumps, quote_plus, lambda value: repr(f'say "{value}"')])
def test_a_known_secret_is_masked_in_its_escaped_forms(value, show):
    assert not re.search("left|right", masker({"MY_PASSWORD": value})(show(value)))
