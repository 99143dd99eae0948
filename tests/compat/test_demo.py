"""The demo's released text table."""

from supervisor.demo.display import WORDS, Display


def test_the_table_holds_what_the_display_prints(capsys):
    Display("zh").say("submitted", run="demo-1")
    assert WORDS["submitted"]["zh"].format(run="demo-1") == "已提交 demo-1"
    assert "已提交 demo-1" in capsys.readouterr().out
