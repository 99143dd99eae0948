"""A chat template, and what two probe conversations reveal about how it frames an assistant turn."""

import re
from collections.abc import Mapping, Sequence
from typing import Any

from ciuic.messages import Message
from ciuic.trainer.data.ingest.errors import PrepareError, RecordError
from ciuic.trainer.data.ingest.messages import ChatMessage

Span = tuple[int, int]
_PROBE_TEXT = "Probe0text"
_PROBE = [{"role": role, "content": _PROBE_TEXT} for role in ("user", "assistant") * 2]
_THINK_PREFILL = re.compile(r"</?think>(?:\s|</think>)*\Z")


class ChatTemplate:
    """Renders in the sandboxed Jinja environment of transformers.

    `headers` are the texts between a user message and the first generated token. `endings` are the texts that close
    an assistant turn, up to the end-of-turn token: after the last turn, and after an earlier one.
    """

    def __init__(self, source: str, special_tokens: Mapping[str, str], added_tokens: Sequence[str]) -> None:
        from transformers.utils.chat_template_utils import render_jinja_template

        self._render, self._source, self._special_tokens = render_jinja_template, source, special_tokens
        self.eos = special_tokens["eos_token"]
        self._added = [token for token in {*added_tokens, self.eos} if token.strip()]
        self.has_markers = bool(re.search(r"\{%[-+]?\s*generation\s*[-+]?%\}", source))
        self.reads_tools = bool(re.search(r"\btools\b", source))
        try:
            *_, middle, opening, closing = parts = self.render(_PROBE).split(_PROBE_TEXT)
            prompt = self.render(_PROBE[:1], prompt=True).rpartition(_PROBE_TEXT)[2]
            bare = self.render(_PROBE[:1]).rpartition(_PROBE_TEXT)[2]
        except RecordError as error:
            raise PrepareError(str(error)) from error
        except ValueError:
            parts = []
        if len(parts) <= len(_PROBE):
            raise PrepareError(Message("prepare.template_incomplete"))
        self.has_prompt = prompt != bare or without_prefill(prompt) == without_prefill(opening)
        header = prompt if self.has_prompt else opening
        self.headers = [header, without_prefill(header)]
        if header.startswith(opening) and not opening.startswith(self.headers[1]):  # another kind of prefill
            self.headers.append(opening)
        last = self._through_end_of_turn(closing) or closing.rstrip()
        earlier = last if middle.startswith(last) else self._through_end_of_turn(middle)
        if earlier and last.startswith(earlier):  # the rest closes the conversation, not the turn
            last = earlier
        self.endings = [ending for ending in (last, earlier) if ending]
        self.stops = (self.eos, *(ending.strip() for ending in self.endings))

    def _through_end_of_turn(self, text: str) -> str:
        if self.eos in text:
            return text[: text.index(self.eos) + len(self.eos)]
        found = [(text.index(token), -len(token)) for token in self._added if token in text]
        start, negative_length = min(found, default=(0, 0))
        return text[: start - negative_length]

    def render(self, messages: list[ChatMessage], tools: Sequence[Any] = (), *, prompt: bool = False) -> str:
        text: str = self._apply(messages, tools, add_generation_prompt=prompt)[0][0]
        return text

    def marked_spans(self, messages: list[ChatMessage], tools: Sequence[Any]) -> list[Span]:
        """The character spans of the template's own `generation` blocks."""
        spans: list[Span] = self._apply(messages, tools, return_assistant_tokens_mask=True)[1][0]
        return spans

    def _apply(self, messages: list[ChatMessage], tools: Sequence[Any], **flags: bool) -> Any:
        try:
            return self._render(
                [messages], tools=tools or None, chat_template=self._source, **flags, **self._special_tokens
            )
        except Exception as error:  # a template is a program and can raise anything
            raise RecordError(Message("prepare.template_failed", why=error)) from error


def without_prefill(prompt: str) -> str:
    """A generation prompt without the `<think>` tags that it supplies ahead of the answer."""
    return _THINK_PREFILL.sub("", prompt)
