"""[alerts]: alert receivers, their language and their quiet hours.

Each of `wecom`, `feishu`, `dingtalk`, `webhook`, `apprise` is a table, or an array of tables for several of a kind.
"""

import re
import zoneinfo
from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, Literal

from pydantic import BeforeValidator, Field, StringConstraints, model_validator

from ciuic.config.sections.base import Section
from ciuic.config.sections.job import VariableName
from ciuic.messages import Message
from ciuic.system.errors import located, within

Address = Annotated[str, StringConstraints(pattern=r"^https?://[^\s?#@]+$")]
# A proxy's password would stand in the run directory: it belongs into HTTPS_PROXY.
Proxy = Annotated[str, StringConstraints(pattern=r"^(https?://[^\s?#@]+)?$")]
Clock = Annotated[str, StringConstraints(pattern=r"^(([01]\d|2[0-3]):[0-5]\d)?$")]
Span = Annotated[str, StringConstraints(pattern=r"^(([01]\d|2[0-3]):[0-5]\d-([01]\d|2[0-3]):[0-5]\d)?$")]
Severity = Literal["info", "warning", "critical"]
# Feishu's whole URL is a valid address, and DingTalk's key or secret can be a valid name of a variable.
_PASTED_KEY = re.compile(r"/bot/v2/hook/.|^(?:SEC)?[0-9a-f]{64}$")


class Receiver(Section):
    """Settings common to all receivers. `name` is written to the journal and contains no secret."""

    service: ClassVar[str] = ""

    key_env: VariableName = ""
    """Environment variable that holds the bot's key or its full URL. Never put the key itself here."""
    secret_env: VariableName | Literal[""] = ""
    """Environment variable that holds the signing secret (webhook: a bearer token); "" disables signing."""
    base_url: Address = "https://unset.invalid"
    """Base URL of the bot's API; change it for an egress gateway or a test server."""
    per_minute: Annotated[int, Field(ge=1, le=600)] = 15
    """Rate limit in messages per minute; further alerts are grouped or delayed."""
    min_severity: Severity = "info"
    """Lowest severity sent to this receiver: info, warning or critical."""
    mention: list[str] = Field(default_factory=list)
    """User ids to mention when a person must act, or phone numbers for WeCom and DingTalk; `@all` for everybody."""
    keyword: Annotated[str, StringConstraints(max_length=40)] = ""
    """Keyword required by the bot's security setting; prepended to messages that lack it."""
    language: Literal["zh", "en"] = "zh"
    """Language of the alerts."""
    proxy: Proxy = ""
    """Outbound HTTP proxy; "" uses HTTPS_PROXY and NO_PROXY from the environment."""
    quiet: Span = ""
    """Quiet hours, such as "22:00-08:00". Alerts that are not critical are delayed until they end."""
    digest: Clock = ""
    """Time of day of the daily digest, as in "09:00"; "": none."""
    time_zone: str = "Asia/Shanghai"
    """Time zone for `quiet` and `digest`."""

    @property
    def name(self) -> str:
        return f"{self.service}:{self.key_env}"

    @property
    def secrets(self) -> tuple[str, ...]:
        """Names of the environment variables that nobody else needs."""
        return tuple(name for name in (self.key_env, self.secret_env) if name)

    def problems(self) -> list[str]:
        """Contradictions of this table, each `key: sentence`."""
        pasted = [
            key for key in ("key_env", "secret_env", "base_url") if _PASTED_KEY.search(getattr(self, key))
        ]
        if pasted:
            return [located(key, Message("notify.pasted_key")) for key in pasted]
        try:
            zoneinfo.ZoneInfo(self.time_zone)
        except (zoneinfo.ZoneInfoNotFoundError, ValueError, OSError):
            if self.quiet or self.digest:
                return [located("time_zone", Message("config.unknown_time_zone", zone=repr(self.time_zone)))]
        return []


class WeCom(Receiver):
    service: ClassVar[str] = "wecom"

    key_env: VariableName = "CIUIC_WECOM_KEY"
    base_url: Address = "https://qyapi.weixin.qq.com"
    per_minute: Annotated[int, Field(ge=1, le=20)] = 15
    """Messages per minute; WeCom allows at most 20."""


class Feishu(Receiver):
    service: ClassVar[str] = "feishu"

    key_env: VariableName = "CIUIC_FEISHU_KEY"
    base_url: Address = "https://open.feishu.cn"
    per_minute: Annotated[int, Field(ge=1, le=100)] = 30
    """Messages per minute; Feishu allows at most 100."""


class DingTalk(Receiver):
    service: ClassVar[str] = "dingtalk"

    key_env: VariableName = "CIUIC_DINGTALK_KEY"
    base_url: Address = "https://oapi.dingtalk.com"
    per_minute: Annotated[int, Field(ge=1, le=20)] = 15
    """Messages per minute; above 20, DingTalk blocks the bot for ten minutes."""


class Webhook(Receiver):
    """Any server that accepts JSON. The whole URL is treated as a secret, because it often contains a token."""

    service: ClassVar[str] = "webhook"

    key_env: VariableName = "CIUIC_WEBHOOK_URL"
    per_minute: Annotated[int, Field(ge=1, le=600)] = 60


class Apprise(Receiver):
    """Slack, e-mail and the other services of Apprise; needs the `apprise` extra. `secret_env`, `base_url`, `mention` and `proxy` do not apply."""

    service: ClassVar[str] = "apprise"

    key_env: VariableName = "CIUIC_APPRISE_URL"
    """Environment variable that holds one or more Apprise URLs, separated by spaces or commas."""
    language: Literal["auto", "zh", "en"] = "auto"  # type: ignore[assignment]
    """Language of the alerts; auto: the supervisor's."""

    def problems(self) -> list[str]:
        return super().problems() + [
            located(key, Message("notify.apprise_setting"))
            for key in ("secret_env", "base_url", "mention", "proxy")
            if getattr(self, key) != getattr(Apprise(), key)
        ]


DEFAULTS = (WeCom(), Feishu(), DingTalk(), Webhook(), Apprise())
VARIABLES = tuple(receiver.key_env for receiver in DEFAULTS)


def _listed(value: Any) -> Any:
    """One table is a list of one."""
    return [value] if isinstance(value, Mapping | Receiver) else value


class Alerts(Section):
    """Alert receivers; each table can be repeated. Without any, or with only that of CIUIC_WECOM_KEY, each default `key_env` that is set turns on its receiver."""

    wecom: Annotated[list[WeCom], BeforeValidator(_listed)] = Field(default_factory=list)
    """WeCom (WeChat Work, 企业微信) group bots."""
    feishu: Annotated[list[Feishu], BeforeValidator(_listed)] = Field(default_factory=list)
    """Feishu (飞书) custom bots."""
    dingtalk: Annotated[list[DingTalk], BeforeValidator(_listed)] = Field(default_factory=list)
    """DingTalk (钉钉) custom bots."""
    webhook: Annotated[list[Webhook], BeforeValidator(_listed)] = Field(default_factory=list)
    """Generic webhooks, which receive JSON: `{"title", "text", "severity", "run", ...}`."""
    apprise: Annotated[list[Apprise], BeforeValidator(_listed)] = Field(default_factory=list)
    """Slack, e-mail and other services, through Apprise."""
    full_text: bool = False
    """Quote the program's error message and last output, which may hold its data."""

    @model_validator(mode="before")
    @classmethod
    def _somebody(cls, value: Any) -> Any:
        """Where nobody is named, the WeChat Work robot of CIUIC_WECOM_KEY is told. `wecom = []` is nobody."""
        return (
            {"wecom": [{}], **value} if isinstance(value, Mapping) and set(value) <= {"full_text"} else value
        )

    @property
    def receivers(self) -> tuple[Receiver, ...]:
        return (*self.wecom, *self.feishu, *self.dingtalk, *self.webhook, *self.apprise)

    @property
    def secrets(self) -> frozenset[str]:
        """Names of the environment variables that hold keys: nobody below the supervisor needs them."""
        return frozenset(VARIABLES).union(*(receiver.secrets for receiver in self.receivers))

    def contradictions(self) -> list[str]:
        found, seen = [], set()
        for receiver in self.receivers:
            found += [within(receiver.service, text) for text in receiver.problems()]
            if receiver.name in seen:
                found.append(
                    located(
                        f"{receiver.service}.key_env",
                        Message("config.duplicate_receiver", variable=receiver.key_env),
                    )
                )
            seen.add(receiver.name)
        return found
