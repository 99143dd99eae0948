"""Which values count as credentials, and how they are kept out of stored text."""

import pytest

from ciuic.system.masking import masker
from ciuic.system.secrets import conceal, conceal_words, is_secret, reveal, secret_variables

HF = "hf_" + "aB3" * 11


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("HF_TOKEN", "abc"),
        ("HUGGING_FACE_HUB_TOKEN", "abc"),
        ("GITHUB_TOKEN_WRITE", "abc"),
        ("WANDB_API_KEY", "0" * 40),
        ("AWS_SECRET_ACCESS_KEY", "/aB3+aB3/aB3"),
        ("PGPASSWORD", "123456"),
        ("MYSQL_PWD", "letmein"),
        ("MY_KEY", "letmein"),
        ("SLURM_JWT", "abc"),
        ("https_proxy", "http://li:letmein@proxy.example:3128"),
        ("REDIS", "redis://:letmein@db.example"),
        ("NOTIFY", "https://chat.example/send?key=0123-4567-89ab"),
        ("ANYTHING", HF),
        ("EXTRA_ARGS", "--lr 1 --api_key letmein"),
        ("BASH_FUNC_login%%", f"() {{ hf auth login --token {HF}\n}}"),
    ],
)
def test_credentials_are_recognized(name, value) -> None:
    assert is_secret(name, value)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("TOKENIZERS_PARALLELISM", "false"),
        ("TOKENIZER", "gpt2"),
        ("MAX_TOKENS", "4096"),
        ("TOKEN_BUDGET", "10B"),
        ("EOS_TOKEN", "<|im_end|>"),
        ("INPUT_KEY", "text"),
        ("HF_TOKEN_PATH", "/nowhere/token"),
        ("HF_HUB_DISABLE_IMPLICIT_TOKEN", "1"),
        ("GOOGLE_APPLICATION_CREDENTIALS", "/etc/account.json"),
        ("GIT_AUTHOR_NAME", "Li"),
        ("NCCL_IB_PKEY", "0x8001"),
        ("HF_TOKEN", ""),
        ("REMOTE", "ssh://git@host.example:22/team/project"),
        ("OUT", "/tmp/task-0123456789abcdefghijklmnop"),
        ("BASH_FUNC_get_token%%", '() { local token="$1"; curl --token $token\n}'),
        ("BASH_FUNC_module%%", "() { for _mlv in x; do local key=value pass=first; done\n}"),
    ],
)
def test_other_values_are_not(name, value) -> None:
    assert not is_secret(name, value)


@pytest.mark.parametrize(
    ("name", "value", "withheld"),
    [
        ("TARGET_KEY", "corrected", False),
        ("DATASET_KEY", "wiki_zh", False),
        ("MODEL_KEY", "qwen7b", False),
        ("PASS_AT_K", "1,10,100", False),
        ("DB_PASS", "hunter2hunter", False),
        ("EXTRA_ARGS", "--lr 1 TARGET_KEY=corrected", False),
        ("MY_KEY", "a1B2c3D4e5F6g7H8i9", True),
        ("PGPASSWORD", "123456", True),
        ("ANYTHING", HF, True),
    ],
)
def test_only_a_certain_credential_is_withheld_but_a_possible_one_is_masked(name, value, withheld) -> None:
    assert bool(secret_variables({name: value})) == withheld
    assert is_secret(name, value)


@pytest.mark.parametrize(
    "word", ["{secret:HOME}", "{secret::HOME}", "a{secret:HF_TOKEN}{secret:}", "{secret:" + HF + "}"]
)
def test_text_that_looks_like_a_placeholder_is_restored_as_it_was(word) -> None:
    concealed, secrets = conceal(word, {"HF_TOKEN": HF})
    assert HF not in concealed
    assert reveal(concealed, {"HOME": "/home", "HF_TOKEN": HF} | secrets) == word


@pytest.mark.parametrize("environment", [{}, {"HF_TOKEN": ""}])
def test_a_placeholder_never_becomes_empty(environment) -> None:
    with pytest.raises(ValueError, match="HF_TOKEN"):
        reveal("--token={secret:HF_TOKEN}", environment)


def test_a_variable_that_repeats_a_secret_is_one_unless_it_is_a_path() -> None:
    environment = {"DB_PASSWORD": "swordfish", "COPY": "x swordfish", "HOME": "/tmp/swordfish", "A": "b"}
    assert set(secret_variables(environment)) == {"DB_PASSWORD", "COPY"}


@pytest.mark.parametrize(
    ("words", "stored"),
    [
        (["--hub_token", HF], ["--hub_token", "{secret:HF_TOKEN}"]),
        (["--hub_token=letmein"], ["--hub_token={secret:SECRET_HUB_TOKEN}"]),
        (["logger.api_key=letmein"], ["logger.api_key={secret:SECRET_LOGGER_API_KEY}"]),
        (["env", "WANDB_API_KEY=letmein", "x"], ["env", "WANDB_API_KEY={secret:WANDB_API_KEY}", "x"]),
        (["env", "TARGET_KEY=corrected"], ["env", "TARGET_KEY={secret:VALUE_OF_TARGET_KEY}"]),
        (["env", "CIUIC_WEBHOOK=letmein"], ["env", "CIUIC_WEBHOOK={secret:SECRET_CIUIC_WEBHOOK}"]),
        (["env", "HF_TOKEN=another"], ["env", "HF_TOKEN={secret:HF_TOKEN_2}"]),
        (["--password", "two words!", "x"], ["--password", "{secret:SECRET_PASSWORD}", "x"]),
        (["s3://li:letmein@host/x"], ["s3://li:{secret:SECRET_ARGUMENT}@host/x"]),
        (["sh", "-c", "x --token 'a b'; y"], ["sh", "-c", "x --token '{secret:SECRET_TOKEN}'; y"]),
    ],
)
def test_a_secret_argument_is_replaced_and_restored(words, stored) -> None:
    concealed, secrets = conceal_words(words, {"HF_TOKEN": HF})
    assert concealed == stored
    assert [reveal(word, secrets) for word in concealed] == words
    again, none = conceal_words(concealed, secrets)
    assert ([reveal(word, {}) for word in again], none) == (stored, {})


def test_arguments_about_data_stay() -> None:
    words = [
        "--pad_token",
        "<pad>",
        "--input_key",
        "messages",
        "--max_tokens",
        "9",
        "--use_auth_token",
        "True",
    ]
    words += ["--token", "--push_to_hub", "--hub_token", "$HF_TOKEN", "", "--new_token", "sks"]
    assert conceal_words(words, {}) == (words, {})


def test_a_script_keeps_its_references_and_loses_its_literals() -> None:
    script = 'export HF_TOKEN=$(cat ~/.token)\nexport WANDB_API_KEY="abc123"  # mine\nwandb login %s\n'
    text, secrets = conceal(script % ("f0" * 20), {})
    assert text == script.replace("abc123", "{secret:WANDB_API_KEY}") % "{secret:SECRET_ARGUMENT}"
    assert reveal(text, secrets) == script % ("f0" * 20)


def test_output_is_masked() -> None:
    mask = masker({"HF_TOKEN": HF, "DB": "pg://li:swordfish@db/x", "MAX_TOKENS": "12345678"})
    assert mask(f"cmd = --hub_token {HF} swordfish 12345678") == "cmd = --hub_token *** *** 12345678"
