"""Links, paths, options and settings in the manual exist, and both languages match."""

import re
import tomllib
from functools import cache

import pytest

from ciuic.config import RunConfig
from ciuic.states import Cause, VerdictKind
from ciuic.supervisor.core.detect.causes import End, _explained
from ciuic.supervisor.diagnose.catalogue import load
from tests.docs.pages import BLOCK, GUIDES, PAGES, ROOT, blocks, command_line
from tests.sources import ROOTS

SOURCE = "".join(
    path.read_text(encoding="utf-8")
    for folder in (*ROOTS, "configs")
    for path in (ROOT / folder).rglob("*")
    if path.suffix in {".py", ".toml", ".service"}
)


def mentions(pattern):
    found = [(page, item) for page, text in PAGES.items() for item in re.findall(pattern, text, re.MULTILINE)]
    assert found, pattern
    return found


@cache
def anchors(path):
    headings = re.findall(r"\n#+ (.+)", path.read_text(encoding="utf-8"))
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_links_and_anchors_resolve():
    for page, (link, anchor) in mentions(r"\]\((?!\w+://)([^)#\s]*)#?([^)]*)\)"):
        target = (ROOT / page).parent / link if link else ROOT / page
        assert target.exists(), (page, link)
        assert not anchor or anchor in anchors(target), (page, link, anchor)


def test_the_index_links_every_page():
    pages = {page.removeprefix("docs/en/") for page in GUIDES[1:]} - {"index.md"}
    for language, readme in (("en", "README.md"), ("zh", "README.zh-CN.md")):
        index = f"docs/{language}/index.md"
        assert f"]({index})" in PAGES[readme]
        assert not pages - set(re.findall(r"\]\(([^)#]+)", PAGES[index])), index


def test_repository_paths_exist():
    paths = mentions(r"[` =]((?:contract|slurm|supervisor|trainer|configs|tests|tools)/[\w./-]*\w)")
    assert not [(page, path) for page, path in paths if not (ROOT / path).exists()]


def test_pages_and_design_rules_that_the_source_cites_exist():
    assert set(re.findall(r"docs/[\w/-]+\.md", SOURCE)) <= set(PAGES)
    rules = re.findall(r"\n(\d+)\. ", PAGES["docs/en/architecture.md"])
    assert set(re.findall(r"rules? (\d+)", SOURCE)) <= set(rules)


def test_commands_and_options_exist():
    prose = {page: set(BLOCK.sub("", text).splitlines()) for page, text in PAGES.items()}
    for page, (start, first, rest) in mentions(r"([`\n/])ciuic ([a-z][a-z-]*)([^`\n#]*)"):
        if start == "\n" and any(line.startswith(f"ciuic {first}{rest}") for line in prose[page]):
            continue
        command = command_line().commands.get(first)
        if getattr(command, "commands", None) and (second := re.match(r" ([a-z-]+)", rest)):
            command = command.commands.get(second[1])
        assert command is not None, (page, first, rest)
        own = re.sub(r"'[^']*'", "", rest).partition(" -- ")[0]  # not in a value or in the user's command
        options = {
            "--help",
            *(option for item in command.params for option in (*item.opts, *item.secondary_opts)),
        }
        assert set(re.findall(r"(?<![\w-])--[a-z-]+", own)) <= options, (page, first, rest)


def test_help_lists_each_command_with_a_whole_sentence():
    groups = [command_line()]
    for group in groups:
        for name, command in group.commands.items():
            assert not command.get_short_help_str(60).endswith("..."), name  # the room in 80 columns
            if getattr(command, "commands", None):
                groups.append(command)


def test_make_targets_exist():
    targets = re.findall(r"\n([a-z-]+):", (ROOT / "Makefile").read_text())
    assert not [item for item in mentions(r"[\n`]make ([a-z-]+)") if item[1] not in targets]


def test_toml_examples_are_accepted():
    for page in GUIDES:
        for text in blocks(page, "toml"):
            RunConfig.model_validate(tomllib.loads(text))


def test_named_settings_exist_with_the_stated_default():
    defaults = RunConfig().model_dump()
    pattern = (
        rf"`({'|'.join(defaults)})\.(?!toml|json|py|env)(\w+)(?: = [^`]+)?`(?: ?[(（]([\d.]+)(?: s)?[)）;])?"
    )
    for page, (section, key, stated) in mentions(pattern):
        assert key in defaults[section], (page, section, key)
        assert not stated or defaults[section][key] == float(stated), (page, section, key)


def test_both_languages_have_the_same_structure_and_code():
    def structure(page):
        return re.findall(r"\n(#+ |\||- |\d+\. )", BLOCK.sub("", PAGES[page]))

    def code(page):
        return [re.sub(r" *#.*", "", body) for kind, body in BLOCK.findall(PAGES[page]) if kind != "text"]

    for english in GUIDES:
        chinese = english.replace("/en/", "/zh/").replace("README", "README.zh-CN")
        assert structure(english) == structure(chinese), english
        assert code(english) == code(chinese), english


def test_the_tables_list_exactly_the_verdicts_and_causes():
    for language in ("en", "zh"):
        *_, verdicts, causes = PAGES[f"docs/{language}/reference/diagnosis.md"].split("\n## ")
        for table, values in ((verdicts, VerdictKind), (causes, Cause)):
            first_column = "".join(re.findall(r"\n\|[^|]+", table))
            assert set(re.findall(r"`(.+?)`", first_column)) == set(values)


@pytest.mark.parametrize("language", ["en", "zh"])
def test_the_guide_quotes_the_tested_kubernetes_job(language):
    (quoted,) = re.findall(
        r"```yaml\n(.*?)```", (ROOT / f"docs/{language}/docker-and-kubernetes.md").read_text(), re.DOTALL
    )
    assert quoted in (ROOT / "configs/kubernetes-job.yaml").read_text()
    assert re.search(r"requests: \{cpu: .+, memory: .+\}", quoted)


def test_the_catalogue_says_once_only_where_a_repeated_failure_stops_the_run():
    rows = re.findall(
        r"(?m)^\| (`.*`) \| once \|", (ROOT / "docs/en/failures.md").read_text(encoding="utf-8")
    )
    names, end = (
        re.findall(r"[\w-]+", " ".join(rows)),
        End(rank=0, node="", code=1, step=0, phase="", recorded=True),
    )
    assert names
    assert [name for name in names if not _explained(load().named(name), end, "").signature] == []
